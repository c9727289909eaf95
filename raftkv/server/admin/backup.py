"""RAFT BACKUP: the server's side of `raftkv backup`, on top of the engine's `Backups`."""

from __future__ import annotations

from typing import Final

from raftkv.engine.snapshots.backups import READ_BYTES_MAX, BackupError, BackupInUse, Backups
from raftkv.server.core.checks import NO_TABLE, refusal_of_all
from raftkv.server.core.clients.tasks import wait_until
from raftkv.server.core.command_table import integer_of
from raftkv.server.core.resp.replies import OK, SYNTAX_ERROR, Error, Reply, cluster_down
from raftkv.server.core.session.session import Session

_CANCELLED: Final = Error("ERR the backup was cancelled")


async def on_backup(backups: Backups, session: Session, args: list[bytes]) -> Reply:
    """Let a client copy a consistent state of this node, file by file, while the node serves.

        RAFT BACKUP BEGIN [STALE]                  ->  [id, manifest, cluster id, node id]
        RAFT BACKUP READ id file offset length     ->  the bytes
        RAFT BACKUP END id [COMPLETE]              ->  OK

    A node keeps one backup at a time. It removes a backup that no client has read for 90 s. If the client
    has left, the next BEGIN removes its backup. A node without a leader refuses BEGIN, because it may have
    been removed from the cluster long ago, and its data would be old. With STALE it makes the backup anyway.
    COMPLETE tells the node that the client has verified and stored the backup. The metrics show when.
    """
    word = args[2].lower()
    try:
        if word == b"begin" and [arg.lower() for arg in args[3:]] in ([], [b"stale"]):
            return await _begin(backups, session, may_be_stale=len(args) == 4)
        if word == b"read" and len(args) == 7:
            return await _read(backups, session, args)
        if word == b"end" and len(args) >= 4 and [arg.lower() for arg in args[4:]] in ([], [b"complete"]):
            backups.end(args[3], is_complete=len(args) == 5)
            return OK
    except BackupInUse as error:
        return Error(f"ERR {error}; run RAFT BACKUP END, or retry after 90 s without reads")
    except BackupError as error:
        return Error(f"ERR {error}")
    except TimeoutError:
        return _CANCELLED
    return SYNTAX_ERROR


async def _begin(backups: Backups, session: Session, *, may_be_stale: bool) -> Reply:
    if not (session.node.status().has_leader or may_be_stale):
        return cluster_down("this node has no contact to a leader, so its data may be old; use another node")
    if refusal_of_all(session.node.keyspace.ownership) is NO_TABLE:  # it may have lost all its data
        return NO_TABLE
    backup = await wait_until(backups.begin(lambda: session.is_closing))
    return [backup.backup_id, backup.manifest, backup.cluster_id.hex().encode(), backup.node_id]


async def _read(backups: Backups, session: Session, args: list[bytes]) -> Reply:
    name = args[4].decode("utf-8", "replace")
    offset = integer_of(args[5])
    length = integer_of(args[6])
    if not 0 < length <= READ_BYTES_MAX:
        return Error(f"ERR length must be between 1 and {READ_BYTES_MAX}")
    return await wait_until(backups.read(args[3], name, offset, length, lambda: session.is_closing))
