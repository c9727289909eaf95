"""`raftkv restore` and `raftkv backup --verify`, and the temporary states that an export reads."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

from raftkv.admin.connection import AdminError
from raftkv.backup.archive.cluster import Moment
from raftkv.backup.archive.errors import ArchiveDamaged, NotRestorable
from raftkv.backup.archive.history import format_time
from raftkv.backup.moments import Selection, at_of
from raftkv.backup.replay import build_state
from raftkv.cli.offline.inspect import progress_bar
from raftkv.cli.signals import interrupt_on_sigterm
from raftkv.engine.offline.findings import Findings, OnProgress
from raftkv.engine.offline.owner import as_owner
from raftkv.engine.offline.restore import restoring
from raftkv.engine.offline.state_check import check_tables, closed_state
from raftkv.engine.storage.handle import check_volume
from raftkv.engine.storage.rocks import rows_between
from raftkv.server.check.rows import check_rows
from raftkv.server.core.config.settings import ServerConfig
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.databases import DATABASE_COUNT
from raftkv.server.core.keyspace.ownership import ALL_SLOTS, FIRST_SHARD, SlotRanges, decode_ranges, minus
from raftkv.server.sharding.state.repair import complete_slots, slots_by_newest_owner
from raftkv.server.sharding.state.table import SlotTable, decode_table, slots_text

#: A shard's slot table, and the slots that it serves. None without shards.
StoredSlots = tuple[SlotTable, SlotRanges] | None


def restore_node(moment: Moment, config: ServerConfig) -> None:
    """Create the data directory of an initial member of a new cluster, and print what it has.

    Raises AdminError, DataDirRefused, StorageFailure, OSError. No node can start on an unfinished directory.
    """
    if config.listed is None:
        raise AdminError(f"{config.member.address} is not in `members`; add it, or set announce_host")
    check_volume(config.data_dir, config.data_mount)
    node_id = config.member.node_id
    members = tuple((member.node_id, member.peer_address) for member in config.members)
    at = at_of(moment)
    with (
        progress_bar(is_logged=True) as on_progress,
        restoring(Path(config.data_dir), node_id, members, moment.restored_id) as state_path,
    ):
        build_state(moment, state_path, on_progress)
        notes = _notes_on(state_path)
        is_shard = bool(config.shard or read_slots(state_path))
    info = moment.cluster.info
    names = ", ".join(str(each) for each, _ in members)
    _say(f"{config.data_dir}: node {node_id} of a new cluster of nodes {names}, with {describe(moment)}")
    if not moment.is_last:
        notes.append(f"the archive goes on to {moment.history.end}")
    if info.predecessors:
        notes.append(f"the archive also has earlier clusters, for --cluster: {', '.join(info.predecessors)}")
    for note in notes:
        _say(f"note: {note}")
    if len(members) > 1:
        _say(f"restore each of them with --cluster {info.cluster_id} --at {at}, then start them")
    else:
        _say("start it")
    if is_shard:
        _say(f"restored shard {info.shard or FIRST_SHARD}; it serves nothing until `raftkv shard repair`")


def describe(moment: Moment) -> str:
    """Name the entry and the group of a moment."""
    at = moment.position
    return (
        f"the state after entry {at.index} of term {at.term} ({format_time(at.time_ms)}) of cluster"
        f" {moment.cluster.info.cluster_id}"
    )


def _notes_on(state_path: Path) -> list[str]:
    """Return what may surprise the operator when a node starts on a restored state."""
    notes = ["users, passwords and cluster settings are also those of that moment"]
    now = (time.time_ns() // 1_000_000).to_bytes(8, "big")
    expired_count = 0
    with closed_state(state_path, scratch=state_path.parent) as state:
        if state.get(layout.IMPORT_ROW) is not None:
            notes.append(
                "an import was running, so clients can only read until `raftkv import --finish --force`"
            )
        for db in range(DATABASE_COUNT):
            first, _ = layout.db_range(layout.EXPIRES, db)
            expired_count += sum(1 for _ in rows_between(state, first, first + now))
    if expired_count:
        notes.append(f"{expired_count:,} of the keys have expired since, and will be deleted")
    return notes


# -- temporary states -------------------------------------------------------------------------------


@contextmanager
def restored_state(
    moment: Moment, scratch: Path | None = None, on_progress: OnProgress = lambda *_: None
) -> Iterator[Path]:
    """Yield the path of a temporary, closed state of a moment, in `scratch` or in the temporary directory.

    Root acts as the owner of that directory meanwhile. Raises ArchiveError, StorageFailure, OSError.
    """
    scratch = scratch or Path(gettempdir())
    with as_owner(scratch), TemporaryDirectory(".part", "raftkv-", scratch) as directory:
        path = Path(directory, "state")
        build_state(moment, path, on_progress)
        yield path


def read_slots(state_path: Path) -> StoredSlots:
    """Return what a closed state says about slots. Raises StorageFailure."""
    with closed_state(state_path, scratch=state_path.parent) as state:
        table = state.get(layout.SLOT_TABLE_ROW)
        owned = state.get(layout.OWNED_SLOTS_ROW)
    return None if table is None or owned is None else (decode_table(table), decode_ranges(owned))


def visit_shards(selection: Selection, visit: Callable[[int], StoredSlots]) -> dict[int, SlotRanges]:
    """Call `visit` with the number of each shard that had data. Return the slots for which each one counts.

    `visit` restores the shard. Only the restored slot tables tell which shards existed at the selected time.
    Two shards may have a slot that was moving. The newer one counts, as for `raftkv shard repair`. Raises
    NotRestorable if a slot is missing, and the exceptions of `visit`.
    """
    tables = []
    complete = {}
    due = {FIRST_SHARD}
    while due:
        number = min(due)
        if number != FIRST_SHARD and selection.target.index is not None:
            raise NotRestorable(
                f"{selection.url} has several shards, each with its own entries; give --at a time"
            )
        if (stored := visit(number)) is None:
            if number == FIRST_SHARD:
                return {FIRST_SHARD: ALL_SLOTS}
            raise NotRestorable(
                f"shard {number} in {selection.url} had lost its data; give --at an earlier time"
            )
        tables.append(stored[0])
        complete[number] = complete_slots(*stored)
        owners = slots_by_newest_owner(tables)
        due = {owner for owner, slots in owners.items() if slots}
        # A source learns only later that its target serves the slots.
        due |= {each.outgoing.move.target for each in tables if each.outgoing and each.outgoing.is_released}
        due -= complete.keys()
    for number, slots in complete.items():
        if lacking := minus(owners[number], slots):
            raise NotRestorable(
                f"no shard in {selection.url} has the slots {slots_text(lacking)} at that moment; give --at"
                " an earlier time"
            )
    return {number: owners[number] for number in sorted(complete)}


def run_verify(selection: Selection, shard: int | None = None) -> int:
    """Read all backups, restore the selected moment, and check its rows. Return the exit code.

    With `shard`, only that shard is verified. Raises ArchiveError, StorageFailure, OSError.
    """
    interrupt_on_sigterm()  # so that the temporary state is deleted
    faults: set[str] = set()

    def report(fault: str) -> None:
        if fault not in faults:
            faults.add(fault)
            _say(f"DAMAGED: {fault}")

    def check(number: int) -> StoredSlots:
        moment = selection.moment_of(number)
        findings = Findings()
        with progress_bar(is_logged=True) as on_progress, restored_state(moment, None, on_progress) as path:
            keys_count = sum(check_rows(path, findings, on_progress).values())
            check_tables(path, findings, on_progress)
            stored = read_slots(path)
        _say(f"{f'shard {number}' if stored else selection.url}: {describe(moment)} has {keys_count:,} keys")
        for finding in findings.all():
            report(finding.text)
        return stored

    groups = [each for number, some in selection.groups.items() if shard in (None, number) for each in some]
    with progress_bar(is_logged=True) as on_progress:

        def on_bytes(done: int, total: int) -> None:
            on_progress("reading the backups (MB)", done >> 20, total >> 20)

        found = [fault for group in groups for fault in group.faults(on_bytes)]
    for fault in found:
        report(fault)
    try:
        if shard is None:
            visit_shards(selection, check)
        else:
            check(shard)
    except ArchiveDamaged as damage:
        report(str(damage))
    _say(f"problems found: {len(faults)}" if faults else "no damage found")
    return 1 if faults else 0


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
