"""Bugs that the checkers of the soak tests must detect in real processes.

A deterministic test in CI kills each bug. Its copies for the soak tests are named
`<bug>_in_<workload>`, and count as killed only if that workload's checker reports the expected finding.
"""

from collections.abc import Callable, Iterator, Set
from dataclasses import replace

from raftkv.backup import replay
from raftkv.backup.archive.timeline import Position, RecoveryWindow
from raftkv.backup.archiver import Archiver
from raftkv.engine.group.pending import PendingBatch, Source, WriteQueue
from raftkv.engine.storage.log.writes import LogWrites
from raftkv.engine.storage.state.verify import verify_table
from raftkv.raft import election, read_index
from raftkv.raft.state import RaftState
from raftkv.server.core.clients import context
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.sharding.queries import ShardQueries
from raftkv.server.sharding.state import chunks, feeds
from raftkv.server.sharding.state.table import CopyPosition, Outgoing
from tests.mutants.mutant import Mutant, combined, edited, replaced, returning, wrapped


def _with_soak_tests(mutant: Mutant, **workloads: tuple[str, str]) -> Iterator[Mutant]:
    """Yield the mutant, and a copy for each workload, which is given as (test, pattern of the finding)."""
    yield mutant
    for workload, (test, finding) in workloads.items():
        name = f"{mutant.name}_in_{workload}"
        yield replace(mutant, name=name, killed_by=test, failure=finding, in_subprocesses=True)


def _has_begun_to_serve(state: RaftState, _now_ns: int) -> bool:
    return state.leader is not None and state.log.last_applied >= state.leader.term_start_index


def _no_changed_keys(
    stored: Keyspace, _outgoing: Outgoing, position: CopyPosition, *_: object
) -> Iterator[None]:
    yield from [None] * (stored.index - position.index)


def _drop_next_writes(
    drop_clients: Callable[..., list[PendingBatch]], queue: WriteQueue, source: Source, client_ids: Set[int]
) -> list[PendingBatch]:
    """Leave a gap in the writes of this node's clients."""
    for batch in queue._own if source is None else ():
        if batch.count > len(client_ids) and not client_ids.isdisjoint(batch.client_ids()):
            return [batch.take(dict.fromkeys(client_ids, 1))]
    return drop_clients(queue, source, client_ids)


def _rotate_one_batch(queue: WriteQueue) -> None:
    """Move only the next batch to the back, so that later writes of its clients overtake it."""
    queue.served = None
    batches = list(queue._batches)
    queue._replace(batches[1:] + batches[:1])


_WRITE_ORDER = "unit/engine/group/test_time_slices.py::test_the_writes_of_each_client_run_once_and_in_order"
_REVERTED_DISK = "integration/cli/backup/test_follow.py::test_a_reverted_disk_starts_a_new_timeline"
_CONSISTENCY = "robustness/consistency/test_run.py::test_deposed_leader_serves_no_stale_read"
_MOVES = "robustness/consistency/test_shards.py::test_writes_during_a_migration_reach_the_target"
_PIPELINES = "robustness/transactions/test_run.py::test_interrupted_pipelines_keep_their_order_without_gaps"
_RESTORES = "robustness/archive/test_archive.py::test_restore_gives_the_exact_rows_or_fails"
_WRONG_STATE = "AssertionError: wrong state at "

MUTANTS = [
    *_with_soak_tests(
        Mutant(
            "lease_never_expires",
            # With check-quorum, only the reads before the leader's next tick would be stale.
            combined(
                replaced(read_index, "is_lease_valid", _has_begun_to_serve),
                returning(election, "check_quorum", None),
            ),
            killed_by="unit/raft/test_read_index.py::test_a_lease_runs_from_the_start_of_the_acknowledged_round",
        ),
        consistency=(_CONSISTENCY, "no order explains"),
        transactions=(
            "robustness/transactions/test_run.py::test_deposed_leader_serves_no_stale_transaction",
            "cycle: |lost append: ",
        ),
    ),
    *_with_soak_tests(
        Mutant(
            "invalidations_are_dropped",
            returning(context, "send_invalidation", None),
            killed_by="unit/server/core/pubsub/test_push.py::test_every_kind_of_read_is_invalidated_once",
        ),
        consistency=(_CONSISTENCY, r"no order explains.* ms  [^\n]*cache-"),
    ),
    *_with_soak_tests(
        Mutant(
            "migration_omits_later_changes",
            replaced(chunks, "_changed_keys", _no_changed_keys),
            killed_by="unit/server/sharding/test_migration_steps.py::test_all_changes_arrive_before_the_target_serves_the_slot",
        ),
        consistency=(f"{_MOVES}[consistency]", r"violation-1\.svg|the balances add up to|an increment of"),
        transactions=(f"{_MOVES}[transactions]", "round-|lost append: "),
    ),
    *_with_soak_tests(
        Mutant(
            "query_ignores_slot_coverage",
            replaced(ShardQueries, "_covering", lambda _self, _index, served: sorted(served)),
            killed_by="simulation/nodes/test_shard_features.py"
            "::test_all_features_survive_faults_and_the_restore_of_a_shard",
            failure="AssertionError: search: ",
        ),
        consistency=(f"{_MOVES}[consistency]", r"search: node \d+: "),
    ),
    Mutant(  # `shard_feeds` has the same bug for the deterministic tests
        "migration_leaves_no_barrier_in_consistency",
        edited(feeds.take_over, "handover.last_numbers.get(rule.id)", "0"),
        killed_by="robustness/consistency/test_shards.py"
        "::test_a_feed_keeps_its_order_while_its_shard_is_unreachable",
        failure=r"feed \S+: the event ",
        in_subprocesses=True,
    ),
    *_with_soak_tests(
        Mutant(
            "disconnect_drops_only_the_next_write",
            wrapped(WriteQueue, "drop_clients", _drop_next_writes),
            killed_by=_WRITE_ORDER,
        ),
        transactions=(_PIPELINES, r"gap: \["),
    ),
    *_with_soak_tests(
        Mutant(
            "batches_are_rotated_instead_of_clients",
            replaced(WriteQueue, "rotate", _rotate_one_batch),
            killed_by=_WRITE_ORDER,
        ),
        transactions=(_PIPELINES, r"wrong order: \["),
    ),
    *_with_soak_tests(
        Mutant(
            "log_is_never_synced",
            replaced(LogWrites, "sync", lambda writes: writes.database.flush_wal(False)),
            killed_by="unit/engine/storage/log/test_files.py::test_sync_asks_rocksdb_for_an_fsync",
        ),
        # Either the checker misses an append, or a node notices first that its log has lost entries.
        power=(
            "robustness/power/test_power.py::test_writes_survive_power_loss_of_all_nodes[transactions]",
            r"(lost append: |\[fatal\]).*power all ",
        ),
    ),
    *_with_soak_tests(
        Mutant(
            "synced_log_length_is_not_recorded",
            returning(LogWrites, "mark_synced", None),
            killed_by="unit/engine/storage/log/test_integrity.py::test_write_that_does_not_lengthen_the_log_is_reported_only_if_lost",
        ),
        corruption=(
            "robustness/corruption/test_corruption.py::test_truncated_log_does_not_elect_a_stale_leader",
            "lost write: ",
        ),
    ),
    *_with_soak_tests(
        Mutant(
            "tables_are_not_verified",
            edited(verify_table, "Rdict.repair(view, options)", "return"),
            killed_by="unit/backup/archive/test_archive.py::test_corrupt_table_of_a_node_is_not_stored",
        ),
        corruption=(
            "robustness/corruption/test_corruption.py::test_corrupt_table_reaches_no_snapshot_or_backup",
            "a second node is corrupt|an accepted backup does not restore",
        ),
    ),
    *_with_soak_tests(
        Mutant("backup_continues_any_timeline", returning(Position, "is_at", True), killed_by=_REVERTED_DISK),
        archive=(f"{_RESTORES}[reverted]", _WRONG_STATE),
    ),
    Mutant(
        "backup_compares_only_terms",
        replaced(Position, "is_at", lambda position, entry: position.term == entry.term),
        killed_by=_REVERTED_DISK,
    ),
    *_with_soak_tests(
        Mutant(
            "archive_ends_with_an_empty_entry",
            edited(
                Archiver._copy_from,
                "last.kind is not COMMAND\n        while segment",
                "False\n        while False",
            ),
            killed_by=_REVERTED_DISK,
        ),
        archive=(f"{_RESTORES}[reverted]", _WRONG_STATE),
    ),
    *_with_soak_tests(
        Mutant(
            "restore_ignores_gaps",
            replaced(RecoveryWindow, "has", lambda window, target: target.distance_to(window.first) <= 0),
            killed_by="unit/backup/archive/test_archive.py::test_rejection_names_the_nearest_restore_points",
        ),
        archive=(f"{_RESTORES}[gap]", _WRONG_STATE),
    ),
    *_with_soak_tests(
        Mutant(
            "restore_omits_deltas",
            edited(replay._replay, "changes.puts, changes.deltas", "changes.puts, ()"),
            killed_by="simulation/nodes/test_backups.py::test_every_point_is_restored_exactly_after_faults",
        ),
        archive=(f"{_RESTORES}[gap]", _WRONG_STATE),
    ),
    *_with_soak_tests(
        Mutant(
            "import_mode_is_ignored",
            replaced(Keyspace, "reload_import", lambda _self: None),
            killed_by="unit/server/rdb/test_imports.py::test_clients_can_only_read_during_an_import",
        ),
        # Keys expire during the import, so a later command fails on a missing key, or the data differs.
        live_import=(
            "integration/cli/migrate/test_follow.py::test_a_server_is_copied_exactly_through_faults",
            "raftkv rejected|they differ",
        ),
    ),
]
