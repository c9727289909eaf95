"""Bugs in search indexes and their queries."""

from raftkv.engine.storage.overlay import WriteBatch
from raftkv.server.core.acl.permissions import Permit
from raftkv.server.core.executor.runner import Runner
from raftkv.server.core.keyspace import derived_work
from raftkv.server.core.keyspace.cache import DerivedCache
from raftkv.server.core.keyspace.observers import Observers
from raftkv.server.search import aggregate, backlog, commands, documents, indexer, outdated
from raftkv.server.search.backlog import Listing, SharedListing
from raftkv.server.search.indexer import Indexer
from raftkv.server.search.matching import Search
from raftkv.server.search.outdated import Outdated
from raftkv.server.search.peer_cursors import PeerCursors
from raftkv.server.search.reader import Reader
from raftkv.server.search.vectors import Chunk
from raftkv.server.sharding import queries
from raftkv.server.sharding.queries import ShardQueries
from raftkv.server.sharding.settings_sync import SettingsSync
from tests.mutants.mutant import Mutant, edited, replaced, returning

_BACKLOG = "unit/server/search/test_backlog.py"
_BUGS = "unit/server/search/test_bugs.py"
_CLIENTS = "unit/server/search/test_clients.py"
_COSTS = "unit/server/search/test_costs.py"
_DROPS = "unit/server/search/test_drops.py"
_INDEXER = "unit/server/search/test_indexer.py"
_LENGTHS = "unit/server/search/test_lengths.py"
_PEER_CURSORS = "unit/server/search/test_peer_cursors.py"
_PIECES = "unit/server/search/test_pieces.py"
_SHARDS = "unit/server/sharding/test_search.py"
_UPGRADE = "unit/server/search/test_upgrade.py"
_MODEL = "unit/server/search/test_model.py::test_queries_agree_with_the_model"

MUTANTS = (
    Mutant(
        "parts_are_merged_without_covering_all_slots",
        replaced(ShardQueries, "_covering", lambda _self, _index, served: sorted(served)),
        killed_by=f"{_SHARDS}::test_a_query_starts_again_if_a_slot_moves_between_its_parts",
    ),
    Mutant(
        "documents_of_unserved_slots_are_found",
        returning(outdated, "sharding_of", None),
        killed_by=f"{_SHARDS}::test_a_large_key_is_indexed_only_once_it_is_complete",
    ),
    Mutant(
        "incomplete_key_is_indexed",
        returning(Indexer, "_must_wait", False),
        killed_by=f"{_SHARDS}::test_a_large_key_is_indexed_only_once_it_is_complete",
    ),
    Mutant(
        "cursor_continues_after_a_migration",
        returning(queries, "_places", {}),
        killed_by=f"{_SHARDS}::test_a_cursor_fails_after_a_migration",
    ),
    Mutant(
        "drop_of_keys_ignores_a_migration",
        replaced(ShardQueries, "_covering", lambda _self, _index, served: sorted(served)),
        killed_by=f"{_SHARDS}::test_a_drop_deletes_the_keys_that_move_behind_its_cursor",
    ),
    Mutant(
        "transaction_creates_an_index_that_a_shard_would_not_maintain",
        returning(SettingsSync, "definitions_refusal", None),
        killed_by=f"{_SHARDS}::test_a_nested_create_needs_cluster_version_3_in_all_shards",
    ),
    Mutant(
        "index_is_created_under_an_older_leader",
        returning(commands, "require_cluster_version", None),
        killed_by=f"{_INDEXER}::test_create_waits_for_cluster_version_2",
    ),
    Mutant(
        "postings_of_a_deletion_count_toward_its_limit",
        edited(WriteBatch.lift_limit, "self.size_bytes_max = sys.maxsize", "return None"),
        killed_by=f"{_INDEXER}::test_index_never_makes_a_removal_fail",
    ),
    Mutant(
        "postings_of_a_deletion_need_disk_space",
        edited(Runner._check_space, "row_key[0] != INDEXES or (has_filled and row is not None)", "True"),
        killed_by=f"{_INDEXER}::test_removal_from_indexes_needs_no_space",
    ),
    Mutant(
        "removal_is_refused_like_the_failed_write_before_it",
        returning(Observers, "on_failure", None),
        killed_by=f"{_INDEXER}::test_removal_may_shift_a_long_value_into_an_index",
    ),
    Mutant(
        "backfill_fills_the_disk",
        edited(Indexer._may_backfill, " and self._keyspace.observers.may_add", ""),
        killed_by=f"{_INDEXER}::test_backfill_pauses_while_disk_space_is_low",
    ),
    Mutant(
        "restored_value_is_taken_as_unchanged",
        edited(Indexer.update_rows, "not (is_repeated or self._has_reloaded)", "True"),
        killed_by=f"{_INDEXER}::test_value_that_a_transaction_restores_is_indexed",
    ),
    Mutant(
        "index_bytes_are_not_counted",
        returning(Indexer, "_add_size", None),
        killed_by=f"{_INDEXER}::test_index_counts_toward_maxmemory",
    ),
    Mutant(
        "query_uses_the_rows_of_stale_keys",
        edited(Outdated._stale_keys, "if self._summary.stale_count:", "if False:"),
        killed_by=_MODEL,
    ),
    Mutant(
        "query_with_a_backlog_returns_expired_keys",
        returning(Outdated, "has", False),
        killed_by=f"{_COSTS}::test_query_does_not_list_a_backlog_of_expired_keys",
    ),
    Mutant(
        "cached_listing_ignores_later_writes",
        edited(backlog._changes_in, "if key.startswith(index.prefixes)", "if False"),
        killed_by=f"{_BACKLOG}::test_listing_follows_the_changes",
    ),
    Mutant(
        "walk_skips_a_new_document_among_expired_ones",
        returning(Listing, "split_run", None),
        killed_by=f"{_BACKLOG}::test_listing_follows_the_changes",
    ),
    Mutant(
        "cached_listing_outlives_a_clock_reset",
        edited(SharedListing.__init__, " or cached.now_ms > reader.now_ms", ""),
        killed_by=f"{_BACKLOG}::test_keys_return_if_the_clock_is_reset",
    ),
    Mutant(
        "texts_are_upgraded_under_an_older_leader",
        edited(Indexer._is_upgraded, "return self._has_third_version", "return True"),
        killed_by=f"{_UPGRADE}::test_rows_keep_their_old_form_until_cluster_version_3",
    ),
    Mutant(
        "changed_text_keeps_its_old_words",
        edited(documents._text_of, "(form, items)", "form"),
        killed_by=f"{_COSTS}::test_only_a_changed_text_is_analyzed",
    ),
    Mutant(
        "patched_block_keeps_an_old_vector",
        edited(Chunk.without, 'b"" if each in numbers else each', "each"),
        killed_by=f"{_COSTS}::test_cached_block_is_patched_and_a_paused_query_keeps_its_vectors",
    ),
    Mutant(
        "query_uses_a_partly_indexed_document",
        edited(Indexer._index_key, "if not is_last:", "if False:"),
        killed_by=f"{_PIECES}::test_queries_are_right_between_pieces_and_under_a_new_leader",
    ),
    Mutant(
        "text_is_stored_without_its_stems",
        edited(indexer._Progress.next_piece, "new is not None and self.stems.pending", "False"),
        killed_by=f"{_PIECES}::test_text_is_stemmed_once_and_in_steps",
    ),
    Mutant(
        "text_that_keeps_changing_blocks_the_stale_keys",
        edited(Indexer._index_stale_keys, "if self._progress.is_overtaken:", "if False:"),
        killed_by=f"{_PIECES}::test_text_that_keeps_changing_holds_up_no_other_key",
    ),
    Mutant(
        "expiry_floor_is_not_lowered",
        returning(Indexer, "_note_expiry", None),
        killed_by=_MODEL,
    ),
    Mutant(
        "query_does_not_wait_for_a_due_expiry",
        returning(Outdated, "_check_due_expiries", None),
        killed_by=f"{_INDEXER}::test_query_waits_for_the_commit_of_an_expiry",
    ),
    Mutant(
        "query_skips_the_keys_beyond_a_backfill",
        edited(Search._test_directly, "self._state.cursor is not None", "False"),
        killed_by=f"{_INDEXER}::test_backfill_takes_steps_and_queries_are_complete_meanwhile",
    ),
    Mutant(
        "paused_query_sees_later_writes",
        edited(Reader.answer, "self._snapshot = cast(SeekableScan, stored)", "pass"),
        killed_by=f"{_COSTS}::test_selective_queries_read_few_rows_and_others_take_turns",
    ),
    Mutant(
        "cached_vectors_are_used_despite_a_new_stamp",
        edited(DerivedCache.get, " or item[0] != stamp", ""),
        killed_by=f"{_COSTS}::test_vector_cache_is_bounded_and_never_outdated",
    ),
    Mutant(
        "stamp_repeats_within_an_entry",
        edited(Indexer._restamp, "self._keyspace.random.randbytes(6)", "bytes(6)"),
        killed_by=f"{_COSTS}::test_cached_vectors_of_an_uncommitted_write_are_not_used",
    ),
    Mutant(
        "write_access_allows_a_query",
        edited(Permit.allows_prefix, "granted & access == access", "True"),
        killed_by=f"{_CLIENTS}::test_user_cannot_query_an_index_with_keys_that_it_cannot_read",
    ),
    Mutant(
        "read_access_allows_dropping_the_keys",
        replaced(commands, "MAY_BOTH", 1),
        killed_by=f"{_CLIENTS}::test_definitions_need_access_to_all_their_keys",
    ),
    Mutant(
        "read_only_user_creates_an_index",
        edited(Permit.allows_command, 'allowed and "write" in spec.flags', "False"),
        killed_by=f"{_CLIENTS}::test_denying_writes_also_denies_changing_indexes_and_aliases",
    ),
    Mutant(
        "bug_in_an_index_stops_the_node",
        edited(Observers.update_rows, "self._fail_request(failure)", "raise"),
        killed_by=f"{_BUGS}::test_a_write_that_cannot_be_indexed_fails",
    ),
    Mutant(
        "key_that_failed_keeps_some_index_rows",
        edited(derived_work.attempt, "keyspace.rollback(savepoint)", "pass"),
        killed_by=f"{_BUGS}::test_a_key_is_removed_even_if_the_observers_fail",
    ),
    Mutant(
        "index_keeps_a_key_whose_removal_failed",
        returning(Indexer, "on_missed", None),
        killed_by=f"{_BUGS}::test_a_key_is_removed_even_if_the_observers_fail",
    ),
    Mutant(
        "failed_background_work_is_retried_at_once",
        returning(Observers, "pause", None),
        killed_by=f"{_BUGS}::test_a_key_is_removed_even_if_the_observers_fail",
    ),
    Mutant(
        "drop_stops_with_its_client",
        returning(Indexer, "_due_drop", None),
        killed_by=f"{_DROPS}::test_a_new_leader_finishes_a_drop_without_the_client",
    ),
    Mutant(
        "background_deletions_are_not_reported",
        edited(derived_work.run_background_work, 'observers.report_final("background")', "pass"),
        killed_by=f"{_DROPS}::test_a_new_leader_finishes_a_drop_without_the_client",
    ),
    Mutant(
        "drop_is_stored_under_an_older_leader",
        returning(indexer, "has_cluster_version", True),
        killed_by=f"{_DROPS}::test_a_drop_is_not_stored_while_an_older_release_may_lead",
    ),
    Mutant(
        "cursor_is_known_only_to_its_node",
        edited(PeerCursors.run, "data = await self._copy(task, missed[0])", "data = None"),
        killed_by=f"{_PEER_CURSORS}::test_each_page_may_be_read_at_another_node",
    ),
    Mutant(
        "count_makes_a_cursor_that_older_nodes_cannot_continue",
        returning(aggregate, "has_cluster_version", True),
        killed_by=f"{_PEER_CURSORS}::test_count_makes_no_cursor_until_all_nodes_can_continue_it",
    ),
    Mutant(
        "upgraded_postings_count_toward_the_limit_of_an_edit",
        returning(Indexer, "_is_upgrading_edit", False),
        killed_by=f"{_UPGRADE}::test_transaction_of_small_edits_fits_as_in_0_2_0",
    ),
    Mutant(
        "edited_document_keeps_its_old_length",
        edited(
            Indexer._replace_length,
            "lengths[at] = length",
            "lengths[at] = length and (lengths[at] or length)",
        ),
        killed_by=f"{_LENGTHS}::test_ranking_follows_the_lengths",
    ),
)
