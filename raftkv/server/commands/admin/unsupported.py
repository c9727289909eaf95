"""Refuses Redis commands that would conflict with what Raft does by itself, and tells what to do instead.

They are in the table so that clients learn the reason, instead of getting an error for an unknown command.
`raftkv.server.refusals` has the commands of later releases and of modules.
"""

from __future__ import annotations

from dataclasses import replace

from raftkv.server.command_table import NO_KEYS, CommandSpec, KeySpec
from raftkv.server.commands.specs import command, container, flagged_local
from raftkv.server.config.settings import JSON_MODULE, JSON_MODULE_VERSION
from raftkv.server.resp.replies import Error, Reply
from raftkv.server.session.session import Session

_REPLICATION = (
    "every node follows the elected leader by itself. Add a node with RAFT ADD, and make a node the leader "
    "with CLUSTER FAILOVER. To follow a Redis, run `raftkv import --follow`"
)
NO_STREAM = (
    "raftkv does not replicate to Redis. Copy the data with `raftkv export`, or add another raftkv node with "
    "RAFT ADD"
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
_SLOTS = (
    "a slot always belongs to one shard. Create shards with `raftkv shard init`, move slots with "
    "`raftkv shard move`, and bring a restored shard back with `raftkv shard repair`"
)
_RESET = (
    "a running node can't leave its cluster by itself. Remove it with RAFT REMOVE, then delete its data "
    "directory. To create a new cluster, start nodes with empty directories"
)
_EPOCH = "raftkv uses Raft terms instead of epochs, and only elections change them"
_NODES_FILE = "there is no nodes.conf: the members are stored in the Raft log, which is already on disk"
_REPLICATE = (
    "every node follows the elected leader by itself. Add nodes with RAFT ADD, or without a vote with "
    "RAFT ADD LEARNER. CLUSTER FAILOVER makes this node the leader, and `raftkv shard remove` removes a shard"
)


def _on_module_list(_session: Session, _args: list[bytes]) -> Reply:
    return [{b"name": JSON_MODULE.encode(), b"ver": JSON_MODULE_VERSION, b"path": b"", b"args": []}]


def _refused(
    name: str, arity: int, reason: str, flags: str, categories: str = "", keys: KeySpec = NO_KEYS
) -> CommandSpec:
    """Return the spec of a command that always answers with the reason why it is not supported."""
    reply = Error(f"ERR {name.replace('|', ' ').upper()} is not supported: {reason}")
    return command(name, arity, lambda _session, _args: reply, flags, categories, keys=keys)


def on_sentinel(session: Session, _args: list[bytes]) -> Reply:
    """Tell a Sentinel client that it has connected to a data port."""
    config = session.node.settings.config
    if session.connection.is_tls:
        port = config.tls_sentinel_port or config.sentinel_port
    else:
        port = config.sentinel_port or config.tls_sentinel_port
    advice = f"use this node's Sentinel port {port}" if port else "set sentinel_port, and use that port"
    return Error(f"ERR SENTINEL is not supported on this port: {advice}")


_MOVED_KEY = KeySpec(3, 3, 1, ("RW", "access", "delete"))
_MIGRATE_SPEC = _refused("migrate", -6, _MIGRATE, "movablekeys", "keyspace write dangerous", _MOVED_KEY)
_PFDEBUG_SPEC = _refused(
    "pfdebug", 3, _HYPERLOGLOG, "admin denyoom", "hyperloglog write", KeySpec(2, 2, 1, ("RW", "access"))
)
_OF_MODULES = "admin noscript no_async_loading"
_OF_CLUSTER = "admin stale no_async_loading"

COMMANDS: tuple[CommandSpec, ...] = (
    _refused("replicaof", 3, _REPLICATION, "admin noscript stale no_async_loading"),
    _refused("slaveof", 3, _REPLICATION, "admin noscript stale no_async_loading"),
    _refused("psync", -3, NO_STREAM, "admin noscript no_async_loading no_multi"),
    _refused("failover", -1, _FAILOVER, "admin noscript stale"),
    command("sentinel", -1, on_sentinel, "noscript loading stale"),
    flagged_local(replace(_MIGRATE_SPEC, has_secrets=True), "write"),
    _refused("debug", -2, _DEBUG, "admin noscript loading stale"),
    flagged_local(_PFDEBUG_SPEC, "write"),
    _refused("pfselftest", 1, _HYPERLOGLOG, "admin", "hyperloglog"),
    container(
        "module",
        command("module|list", 2, _on_module_list, "admin noscript"),
        _refused("module|load", -3, _MODULES, _OF_MODULES),
        _refused("module|loadex", -3, _MODULES, _OF_MODULES),
        _refused("module|unload", 3, _MODULES, _OF_MODULES),
    ),
)

#: The subcommands of CLUSTER that are refused.
CLUSTER_SPECS: tuple[CommandSpec, ...] = (
    _refused("cluster|addslots", -3, _SLOTS, _OF_CLUSTER),
    _refused("cluster|addslotsrange", -4, _SLOTS, _OF_CLUSTER),
    _refused("cluster|delslots", -3, _SLOTS, _OF_CLUSTER),
    _refused("cluster|delslotsrange", -4, _SLOTS, _OF_CLUSTER),
    _refused("cluster|flushslots", 2, _SLOTS, _OF_CLUSTER),
    _refused("cluster|replicate", -3, _REPLICATE, _OF_CLUSTER),
    _refused("cluster|reset", -2, _RESET, "admin noscript stale"),
    _refused("cluster|saveconfig", 2, _NODES_FILE, _OF_CLUSTER),
    _refused("cluster|bumpepoch", 2, _EPOCH, _OF_CLUSTER),
    _refused("cluster|set-config-epoch", 3, _EPOCH, _OF_CLUSTER),
)
