"""REPLCONF and SYNC, as far as `redis-cli --rdb` and `raftkv export` need them to fetch an RDB file.

`clients.sync` sends the file. A replica is refused: the log has rows, and no commands that it could follow.
"""

from __future__ import annotations

from typing import Final

from raftkv.server.command_table import CommandSpec
from raftkv.server.commands.specs import command, unsupported
from raftkv.server.resp.replies import OK, SYNTAX_ERROR, Error, Reply
from raftkv.server.session.session import Session
from raftkv.server.slots.rules import refusal_of_all

#: The `Session.rdb_form` that each option and value of REPLCONF requests. "export" is an option of raftkv.
_FORMS: Final = {
    (b"rdb-only", b"1"): "keys",
    (b"rdb-filter-only", b"functions"): "functions",
    (b"export", b"both"): "both",
    (b"export", b"redis"): "redis",
    (b"export", b"valkey"): "valkey",
}

_NO_STREAM = (
    "raftkv does not replicate to Redis. Copy the data with `raftkv export`, or add another raftkv node with "
    "RAFT ADD"
)


def on_replconf(session: Session, args: list[bytes]) -> Reply:
    if len(args) % 2 == 0:
        return SYNTAX_ERROR
    words = [arg.lower() for arg in args]
    for option in zip(words[1::2], words[2::2], strict=True):
        if option[0] == b"capa":
            continue
        if (form := _FORMS.get(option)) is None:
            return Error(f"ERR REPLCONF is only supported for redis-cli --rdb: {_NO_STREAM}")
        if form != "keys" or not session.rdb_form:  # rdb-only does not lift a filter
            session.rdb_form = form
    return OK


def on_sync(session: Session, _args: list[bytes]) -> Reply:
    """Check that the client wants only a file. A replica that PSYNC has refused tries SYNC next.

    The client shows that with REPLCONF, or with CLUSTER NODES: `redis-cli --cluster backup` sends that before
    SYNC, and a replica never does.
    """
    if not session.rdb_form:
        return Error(f"ERR SYNC is only supported for redis-cli --rdb, from Redis 6.2 on: {_NO_STREAM}")
    return refusal_of_all(session.node.keyspace.ownership) or OK


COMMANDS: tuple[CommandSpec, ...] = (
    command("replconf", -1, on_replconf, "admin noscript loading stale allow_busy"),
    command("sync", 1, on_sync, "admin noscript no_async_loading no_multi", traits=("sends_rdb",)),
    unsupported("psync", -3, _NO_STREAM, "admin noscript no_async_loading no_multi"),
)
