"""Mutants of `raftkv export --follow`."""

from raftkv.admin.feed import FeedClient
from raftkv.migrate.live_export.fallback import Fallback
from raftkv.migrate.live_export.finish import finish
from raftkv.migrate.live_export.follow import Export
from raftkv.migrate.live_export.values import large_copy, read_changes
from tests.mutants.mutant import Mutant, edited, returning

_TESTS = "integration/cli/migrate/test_live_export.py"
_SCENARIOS = "simulation/nodes/test_live_export.py"

MUTANTS = [
    Mutant(
        "a_delayed_write_overwrites_the_applications_data",
        edited(Fallback._commit, '[("MULTI",)', '[("UNWATCH",), ("MULTI",)'),
        killed_by=f"{_TESTS}::test_no_write_reaches_the_wrong_database_or_follows_the_release",
    ),
    Mutant(
        "a_restored_cluster_overwrites_the_newer_copy",
        returning(FeedClient, "pin", None),
        killed_by=f"{_SCENARIOS}::test_a_cluster_without_the_feed_does_not_overwrite_the_fallback",
    ),
    Mutant(
        "finish_compares_with_another_cluster",
        edited(finish, "client.pin(cluster_id)", "pass"),
        killed_by=f"{_SCENARIOS}::test_finish_does_not_continue_with_another_cluster",
    ),
    Mutant(
        "the_export_writes_a_batch_from_the_middle_of_a_backlog",
        edited(read_changes, "len(batch) < BATCH_COUNT and ", ""),
        killed_by=f"{_SCENARIOS}::test_a_backlog_of_several_batches_splits_no_transaction",
    ),
    Mutant(
        "the_export_writes_postponed_keys_separately",
        edited(read_changes, "(postponed or has_reset)", "has_reset"),
        killed_by=f"{_SCENARIOS}::test_a_backlog_of_several_batches_splits_no_transaction",
    ),
    Mutant(
        "the_export_splits_a_transaction_before_it_says_so",
        edited(Export._apply_changes, "await self._fallback.save(progress)", "pass"),
        killed_by=f"{_SCENARIOS}::test_the_copy_is_reported_as_incomplete_whenever_a_transaction_is_split",
    ),
    Mutant(
        "the_export_takes_an_emptied_feed_for_the_end_of_the_backlog",
        edited(read_changes, "await client.read(FEED_DB, feed, position, 1)", "pass"),
        killed_by=f"{_SCENARIOS}::test_a_feed_that_has_lost_its_backlog_is_not_taken_for_a_finished_one",
    ),
    Mutant(
        "the_export_copies_a_shrunken_key_without_its_transaction",
        edited(large_copy, "(size_bytes or 0) > SMALL_BYTES_MAX", "True"),
        killed_by=f"{_SCENARIOS}::test_a_large_key_that_shrinks_before_its_copy_arrives_with_its_transaction",
    ),
]
