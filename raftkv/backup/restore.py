"""Restores a backup into a node's data directory or a temporary database, and verifies archives."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

from raftkv.admin.connection import AdminError
from raftkv.admin.reporter import BYTES, SILENT, Reporter
from raftkv.backup.archive.cluster import RestorePoint
from raftkv.backup.archive.errors import ArchiveCorrupted, NotRestorable
from raftkv.backup.replay import OnMismatch, build_state, mismatch_handler, refuse_mismatch
from raftkv.backup.selection import Selection, at_of
from raftkv.engine.offline.findings import Findings
from raftkv.engine.offline.owner import become_owner, become_owner_of_data
from raftkv.engine.offline.restore import restoring
from raftkv.engine.offline.state_check import check_tables
from raftkv.engine.storage.handle import check_volume
from raftkv.engine.storage.state.closed import closed_state
from raftkv.engine.text import format_time
from raftkv.server.check.rows import check_rows
from raftkv.server.core.checks import INIT_OR_REPAIR
from raftkv.server.core.config.settings import ServerConfig
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.databases import DATABASE_COUNT
from raftkv.server.core.keyspace.ownership import ALL_SLOTS, FIRST_SHARD, SlotRanges, decode_ranges, minus
from raftkv.server.core.keyspace.selection import selection_of_import
from raftkv.server.sharding.state.repair import complete_slots, slots_by_newest_owner
from raftkv.server.sharding.state.table import SlotTable, decode_table, slots_text

#: A shard's slot table and the slots that it serves, or None if the cluster is unsharded.
StoredSlots = tuple[SlotTable, SlotRanges] | None


def restore_node(
    restore_point: RestorePoint,
    config: ServerConfig,
    reporter: Reporter = SILENT,
    *,
    allows_inconsistent: bool = False,
) -> list[str]:
    """Create the data directory for an initial member of a new cluster from a restore point.

    Return a summary for the operator, line by line: what was restored, warnings, and the next steps.
    A failure raises AdminError, DataDirRefused, StorageFailure or OSError. A node refuses to start from a
    partially restored directory. Data that failed a consistency check requires `allows_inconsistent`.
    """
    if config.listed is None:
        raise AdminError(f"{config.member.address} is not in `members`; add it, or set announce_host")
    check_volume(config.data_dir, config.data_mount)
    node_id = config.member.node_id
    members = tuple((member.node_id, member.peer_address) for member in config.members)
    at = at_of(restore_point)
    become_owner_of_data(Path(config.data_dir), create=True)
    with restoring(Path(config.data_dir), node_id, members, restore_point.restored_id) as state_path:
        on_mismatch = mismatch_handler(reporter, allows_inconsistent=allows_inconsistent)
        build_state(restore_point, state_path, reporter, on_mismatch)
        notes = _notes_on(state_path)
        has_slot_table = read_slots(state_path) is not None
    info = restore_point.cluster.info
    names = ", ".join(str(each) for each, _ in members)
    if not restore_point.is_last:
        notes.append(f"the archive continues to {restore_point.timeline.end}")
    lines = [
        f"{config.data_dir}: restored node {node_id} of a new cluster (members: {names}) to"
        f" {describe(restore_point)}"
    ]
    lines += [f"note: {note}" for note in notes]
    if len(members) > 1:
        lines.append(f"restore every member with --cluster {info.cluster_id} --at {at}, then start them")
    else:
        lines.append("you can now start the node")
    if has_slot_table or config.shard > FIRST_SHARD:
        lines.append(f"restored shard {info.number}; it is unavailable until you run `raftkv shard repair`")
    elif config.shard == FIRST_SHARD:
        lines.append(
            "this restore point is from before sharding: without the `shard` setting, the nodes serve all"
            " keys as an unsharded cluster"
        )
        lines.append(f"with `shard = 1`, they are unavailable until you {INIT_OR_REPAIR}")
    return lines


def describe(restore_point: RestorePoint) -> str:
    """Format a restore point for the operator: its entry index, term, time and cluster id."""
    at = restore_point.position
    return (
        f"the state after entry {at.index} of term {at.term} ({format_time(at.time_ms)}) of cluster"
        f" {restore_point.cluster.info.cluster_id}"
    )


def _notes_on(state_path: Path) -> list[str]:
    """Return warnings for the operator about a restored state, such as keys that have since expired."""
    notes = ["users, passwords and cluster settings were also restored to that point in time"]
    now = (time.time_ns() // 1_000_000).to_bytes(8, "big")
    expired_count = 0
    with closed_state(state_path, scratch=state_path.parent) as state:
        if (row := state.get(layout.IMPORT_ROW)) is not None:
            held = selection_of_import(row)
            closed = "the cluster is" if held.is_everything else f"its keys ({held}) are"
            notes.append(f"an import was running, so {closed} read-only until `raftkv import finish --force`")
        for db in range(DATABASE_COUNT):
            first, _ = layout.db_range(layout.EXPIRES, db)
            expired_count += sum(1 for _ in state.scan(first, first + now))
    if expired_count:
        notes.append(f"{expired_count:,} of the keys have since expired and will be deleted")
    return notes


# -- temporary states -------------------------------------------------------------------------------


@contextmanager
def restored_state(
    restore_point: RestorePoint,
    scratch: Path | None = None,
    reporter: Reporter = SILENT,
    on_mismatch: OnMismatch = refuse_mismatch,
) -> Iterator[Path]:
    """Restore into a temporary RocksDB database, and yield its path. The database is deleted afterward.

    It is created under `scratch`, or TMPDIR by default. A process running as root first switches to that
    directory's owner. A failed restore raises ArchiveError, StorageFailure or OSError.
    """
    scratch = scratch or Path(gettempdir())
    become_owner(scratch)
    with TemporaryDirectory(".part", "raftkv-", scratch) as directory:
        path = Path(directory, "state")
        build_state(restore_point, path, reporter, on_mismatch)
        yield path


def read_slots(state_path: Path) -> StoredSlots:
    """Read (cluster-wide slot map, this shard's slots) from a closed database. None if it is unsharded."""
    with closed_state(state_path, scratch=state_path.parent) as state:
        table = state.get(layout.SLOT_TABLE_ROW)
        owned = state.get(layout.OWNED_SLOTS_ROW)
    return None if table is None or owned is None else (decode_table(table), decode_ranges(owned))


def visit_shards(selection: Selection, visit: Callable[[int], StoredSlots]) -> dict[int, SlotRanges]:
    """Call `visit` for each shard that had data at the restore point. Return the slots by shard number.

    `visit(number)` must restore that shard and return the result of `read_slots` for it. A slot that two
    shards claim goes to the more recent owner. Raises NotRestorable if any slot's data is missing.
    """
    tables = []
    complete = {}
    due = {FIRST_SHARD}
    while due:
        number = min(due)
        if number != FIRST_SHARD and selection.target.index is not None:
            raise NotRestorable(
                f"{selection.url} has several shards, and entry indexes are per shard; set --at to a time"
            )
        if (stored := visit(number)) is None:
            if number == FIRST_SHARD:
                return {FIRST_SHARD: ALL_SLOTS}
            raise NotRestorable(
                f"shard {number} in {selection.url} had lost its data by then; set --at to an earlier time"
            )
        tables.append(stored[0])
        complete[number] = complete_slots(*stored)
        owners = slots_by_newest_owner(tables)
        due = {owner for owner, slots in owners.items() if slots}
        # The source's table may not show yet that the target has taken over the released slots.
        due |= {each.outgoing.move.target for each in tables if each.outgoing and each.outgoing.is_released}
        due -= complete.keys()
    for number, slots in complete.items():
        if missing := minus(owners[number], slots):
            raise NotRestorable(
                f"no shard in {selection.url} has slots {slots_text(missing)} at that point in time;"
                " set --at to an earlier time"
            )
    return {number: owners[number] for number in sorted(complete)}


@dataclass(slots=True)
class Verification:
    """The result of verifying an archive: the successful test restores, and any corruption found."""

    #: The restore point and key count of each shard that was restored.
    restored: list[tuple[RestorePoint, int]] = field(default_factory=list)
    #: A description of each corrupt or missing object or row. Empty if the archive is intact.
    faults: set[str] = field(default_factory=set)


def verify(selection: Selection, shard: int | None = None, reporter: Reporter = SILENT) -> Verification:
    """Check every archived object of the selected cluster, then run a test restore and check its data.

    With `shard`, only that shard is verified. Corruption is reported in the result. Raises ArchiveError,
    StorageFailure or OSError if the verification cannot be run.
    """
    result = Verification()

    def check(number: int) -> StoredSlots:
        restore_point = selection.restore_point_of(number)
        findings = Findings()
        with restored_state(restore_point, None, reporter, result.faults.add) as path:
            result.restored.append(
                (restore_point, sum(check_rows(path, findings, reporter.progress).values()))
            )
            check_tables(path, findings, reporter.progress)
            result.faults.update(finding.text for finding in findings.all())
            return read_slots(path)

    for group in selection.groups:
        if shard in (None, group.info.number):
            result.faults.update(group.faults(partial(reporter.progress, "reading the backups", unit=BYTES)))
    try:
        if shard is None:
            visit_shards(selection, check)
        else:
            check(shard)
    except (ArchiveCorrupted, NotRestorable) as failure:
        if isinstance(failure, NotRestorable) and not result.faults:
            raise  # the request is wrong, not the archive
        result.faults.add(str(failure))
    return result
