"""Opens a stopped node's state read-only, reads its applied index, and verifies its checksums.

Row contents are application-specific, so the application passes its own `RowsCheck` to `check.check_fully`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from rocksdict import Rdict

from raftkv.engine.offline.findings import Findings, OnProgress
from raftkv.engine.storage.errors import StorageFailure
from raftkv.engine.storage.rocks import open_read_only, table_names
from raftkv.engine.storage.row_store import AppliedState, describe_corruption
from raftkv.engine.storage.state.corruption import CORRUPT_FILE, read_marker
from raftkv.engine.storage.state.store import APPLIED_KEY, applied_of, state_options
from raftkv.engine.storage.state.verify import verify_table
from raftkv.raft.membership import decode_membership
from raftkv.raft.types import ProtocolError

#: The label for the state in findings and progress reports.
PART: Final = "state"
_CACHE_BYTES: Final = 8 << 20

#: Verifies all rows of the state at a path, adds any corruption to the findings, and returns `Report.keys`.
RowsCheck = Callable[[Path, Findings, OnProgress], dict[int, int]]


def closed_state(path: Path, *, scratch: Path | None = None) -> AbstractContextManager[Rdict]:
    """Open a stopped node's state database read-only, with temporary files in `scratch` if given.

    Both opening and reading raise StorageFailure on I/O errors or corruption.
    """
    return open_read_only(path, state_options(_CACHE_BYTES), what="the state", scratch=scratch)


def check_applied(path: Path, findings: Findings) -> AppliedState | None:
    """Return the last applied entry of the state at `path`. If unreadable, add a finding and return None."""
    try:
        if reason := read_marker(path / CORRUPT_FILE):
            findings.add(
                PART, f"marked as corrupt in {path.name}/{CORRUPT_FILE}: {describe_corruption(reason)}"
            )
        with closed_state(path) as database:
            applied = applied_of(database.get(APPLIED_KEY))
        if applied.membership:
            decode_membership(applied.membership)
    except StorageFailure as failure:
        findings.add(PART, f"failed to read: {failure.cause}")
    except ProtocolError as fault:
        findings.add(PART, f"invalid membership: {fault}")
    else:
        return applied
    return None


def check_tables(path: Path, findings: Findings, on_progress: OnProgress) -> None:
    """Verify the checksums of all SST blocks at `path`, including blocks that a row scan does not read."""
    with closed_state(path) as database:  # a crash may have left other, incomplete tables
        names = sorted(table_names(database))
    for done, name in enumerate(names, 1):
        try:
            verify_table(path / name, scratch=None)
        except StorageFailure as failure:
            findings.add(PART, str(failure))
        on_progress("tables", done, len(names))
