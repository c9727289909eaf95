"""Turns the results and errors of the engine's `Backups` into the replies of RAFT BACKUP."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.engine.snapshots.backups import BackupError, BackupInUse, Backups
from raftkv.server.command_table import Awaited
from raftkv.server.resp.replies import OK, Error, Reply

_CANCELLED: Final = Error("ERR the backup was cancelled")


def begin_backup(backups: Backups, has_left: Callable[[], bool]) -> Reply | Awaited:
    """Answer RAFT BACKUP BEGIN with the backup's id, its manifest, the cluster id and the node id."""
    try:
        poll = backups.begin(has_left)
    except BackupInUse as error:
        return Error(f"ERR {error}; run RAFT BACKUP END, or retry after a minute without reads")
    except BackupError as error:
        return Error(f"ERR {error}")

    def poll_reply() -> Reply:
        if (backup := poll()) is None:
            return None
        return [backup.backup_id, backup.manifest, backup.cluster_id.hex().encode(), backup.node_id]

    return _awaited(poll_reply)


def read_backup(
    backups: Backups, backup_id: bytes, name: str, offset: int, length: int, has_left: Callable[[], bool]
) -> Reply | Awaited:
    """Answer RAFT BACKUP READ with a range of a file."""
    try:
        return _awaited(backups.read(backup_id, name, offset, length, has_left))
    except BackupError as error:
        return Error(f"ERR {error}")


def end_backup(backups: Backups, backup_id: bytes, *, is_complete: bool = False) -> Reply:
    """Answer RAFT BACKUP END."""
    try:
        backups.end(backup_id, is_complete=is_complete)
    except BackupError as error:
        return Error(f"ERR {error}")
    return OK


def _awaited(poll: Callable[[], Reply]) -> Awaited:
    """Let the client wait, without a deadline, until `poll` returns a reply or raises BackupError."""

    def poll_or_error() -> Reply:
        try:
            return poll()
        except BackupError as error:
            return Error(f"ERR {error}")

    return Awaited(poll=poll_or_error, at_last=lambda: _CANCELLED, timeout_ms=0)
