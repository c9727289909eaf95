"""Bugs in the log store and the state store."""

from __future__ import annotations

from rocksdict import Options

from raftkv.engine.storage.log import store as log_store
from raftkv.engine.storage.log.store import log_options
from raftkv.engine.storage.state.store import KvStore
from tests.mutants.mutant import Mutant, replaced, returning

_OLD_VALUES = "unit/engine/storage/log/test_old_values.py"
_RECENT_ROWS = "unit/engine/storage/state/test_recent_rows.py"


def _recycling_options() -> Options:
    options = log_options()
    options.set_recycle_log_file_num(2)
    return options


MUTANTS = (
    Mutant(
        "write_ahead_log_files_are_recycled",
        replaced(log_store, "log_options", _recycling_options),
        killed_by=f"{_OLD_VALUES}::test_a_value_cannot_forge_an_entry",
        failure="AssertionError: assert b'vvv",  # recovery stops at the first recycled record
    ),
    Mutant(
        "recent_rows_outlast_a_write",
        replaced(KvStore, "_update_recent", lambda store, _, rows: store._recent.update(rows)),
        killed_by=f"{_RECENT_ROWS}::test_no_change_leaves_a_stale_row[puts]",
        failure="AssertionError: stale",
    ),
    Mutant(
        "recent_rows_outlast_a_range_deletion",
        returning(KvStore, "_clear_recent", None),
        killed_by=f"{_RECENT_ROWS}::test_no_change_leaves_a_stale_row[range]",
        failure="AssertionError: stale",
    ),
    Mutant(
        "recent_rows_outlast_a_snapshot",
        returning(KvStore, "_clear_recent", None),
        killed_by=f"{_RECENT_ROWS}::test_no_change_leaves_a_stale_row[snapshot]",
        failure="AssertionError: stale",
    ),
)
