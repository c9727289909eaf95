"""Bugs that let an import or export of selected keys harm another application, or lose its own data."""

from raftkv.migrate.filters import StreamFilter
from raftkv.migrate.importer import _PartImporter
from raftkv.migrate.live_export.definitions import Definitions
from raftkv.migrate.live_export.follow import Export
from raftkv.server.core import checks
from raftkv.server.core.executor.eviction import Eviction
from raftkv.server.core.keyspace.expiry import HeldKeys
from raftkv.server.rdb import imports
from tests.mutants.mutant import Mutant, edited, returning

_SERVER = "unit/server/rdb/test_selected_imports.py"
_EXPORT = "unit/migrate/test_selected_export.py"
_TOOLS = "unit/migrate/test_selection.py"

MUTANTS = (
    Mutant(
        "a_selection_starts_under_an_old_leader",
        returning(imports, "require_cluster_version", None),
        killed_by=f"{_SERVER}::test_a_selection_waits_for_the_third_cluster_version",
    ),
    Mutant(
        "clients_write_held_keys",
        edited(checks._import_refusal, "HELD if held_count else None", "None"),
        killed_by=f"{_SERVER}::test_clients_can_write_all_but_the_selected_keys",
    ),
    Mutant(
        "an_import_writes_other_keys",
        edited(checks._import_refusal, "held_count == len(places)", "held_count"),
        killed_by=f"{_SERVER}::test_an_import_cannot_write_other_keys",
    ),
    Mutant(
        "the_expiry_scan_stops_at_held_keys",
        returning(HeldKeys, "has", False),
        killed_by=f"{_SERVER}::test_only_the_other_keys_expire",
    ),
    Mutant(
        "held_keys_are_evicted",
        returning(Eviction, "_is_hidden", False),
        killed_by=f"{_SERVER}::test_only_the_other_keys_are_evicted",
    ),
    Mutant(
        "a_reset_flushes_other_keys",
        edited(imports._reset, " and not state.selection", ""),
        killed_by=f"{_SERVER}::test_a_sweep_deletes_only_what_the_import_has_written",
    ),
    Mutant(
        "a_sweep_deletes_keys_from_before_the_import",
        edited(imports.on_import, "deletes=state.owns_keys", "deletes=True"),
        killed_by=f"{_SERVER}::test_a_sweep_refuses_a_key_from_before_the_import",
    ),
    Mutant(
        "a_command_with_mixed_keys_is_dropped",
        edited(StreamFilter.narrowed, "len(others) == len(keys)", "others"),
        killed_by=f"{_TOOLS}::test_a_command_that_cannot_be_split_stops_the_stream",
    ),
    Mutant(
        "an_export_deletes_other_keys",
        # It spares its own keys, because it would otherwise start over forever, and the test could not end.
        edited(Export._sweep_some, "self._selection.has_name", "lambda name: b'raftkv:export' not in name"),
        killed_by=f"{_EXPORT}::test_only_the_selection_is_copied_and_replaced",
    ),
    Mutant(
        "a_forgotten_selection_erases_other_keys",
        edited(Export._confirm_deletions, "await has_imported_selection(self._client)", "False"),
        killed_by=f"{_EXPORT}::test_a_forgotten_selection_does_not_erase_the_other_applications",
    ),
    Mutant(
        "a_rollback_of_one_application_revives_an_old_password",
        returning(Definitions, "_may_reach_selection", False),
        killed_by=f"{_EXPORT}::test_an_old_password_of_the_application_does_not_come_back",
    ),
    Mutant(
        "another_application_blocks_the_writes_of_a_lost_source",
        edited(_PartImporter._follow, "spool.commands()", "spool.commands() if self._receiver else []"),
        killed_by=f"{_TOOLS}::test_an_unselected_unknown_command_is_skipped_after_the_source_is_lost",
    ),
)
