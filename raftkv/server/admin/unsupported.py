"""Refuses Redis commands that would conflict with what Raft does by itself, and tells what to do instead.

They are in the table so that clients learn the reason, instead of getting an error for an unknown command.
`raftkv.server.core.unsupported` has the commands of later releases and of modules.
"""

from __future__ import annotations

from dataclasses import replace

from raftkv.server.core.command_table import CommandSpec, KeySpec
from raftkv.server.core.commands.connection.connection import module_list
from raftkv.server.core.commands.specs import command, container, flagged_local, unsupported
from raftkv.server.core.resp.replies import Reply
from raftkv.server.core.session.session import Session

_REPLICATION = (
    "every node follows the elected leader by itself. Add a node with RAFT ADD, and make a node the leader "
    "with CLUSTER FAILOVER. To follow a Redis, run `raftkv import --follow`"
)
_FAILOVER = "send CLUSTER FAILOVER to the node that should become the leader"
_MIGRATE = (
    "single keys can't be moved between nodes. "
    "To copy them to another cluster, use a client that reads all keys with SCAN"
)
_DEBUG = (
    "it could make a node hang or differ from the others. Examine a node with RAFT DIGEST, INFO, SLOWLOG "
    "and LATENCY, and stop it with SHUTDOWN"
)
_HYPERLOGLOG = "it serves the tests of Redis's own code. GET returns the registers of a HyperLogLog"
_MODULES = "raftkv can't load modules"


def _on_module_list(_session: Session, _args: list[bytes]) -> Reply:
    return module_list()


_MOVED_KEY = KeySpec(3, 3, 1, ("RW", "access", "delete"))
_MIGRATE_SPEC = unsupported("migrate", -6, _MIGRATE, "movablekeys", "keyspace write dangerous", _MOVED_KEY)
_PFDEBUG_SPEC = unsupported(
    "pfdebug", 3, _HYPERLOGLOG, "admin denyoom", "hyperloglog write", KeySpec(2, 2, 1, ("RW", "access"))
)
_MODULE_FLAGS = "admin noscript no_async_loading"


COMMANDS: tuple[CommandSpec, ...] = (
    unsupported("replicaof", 3, _REPLICATION, "admin noscript stale no_async_loading"),
    unsupported("slaveof", 3, _REPLICATION, "admin noscript stale no_async_loading"),
    unsupported("failover", -1, _FAILOVER, "admin noscript stale"),
    flagged_local(replace(_MIGRATE_SPEC, has_secrets=True), "write"),
    unsupported("debug", -2, _DEBUG, "admin noscript loading stale"),
    flagged_local(_PFDEBUG_SPEC, "write"),
    unsupported("pfselftest", 1, _HYPERLOGLOG, "admin", "hyperloglog"),
    container(
        "module",
        command("module|list", 2, _on_module_list, "admin noscript", traits=["only_reads"]),
        unsupported("module|load", -3, _MODULES, _MODULE_FLAGS),
        unsupported("module|loadex", -3, _MODULES, _MODULE_FLAGS),
        unsupported("module|unload", 3, _MODULES, _MODULE_FLAGS),
    ),
)
