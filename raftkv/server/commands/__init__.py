"""The Redis commands: one module per family with its handlers, and the command table.

A handler gets a Keyspace or a Session, and returns a reply. It does not access connections or Raft.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.server.command_table import CommandTable


def build_table() -> CommandTable:
    """Return the table of all commands that this server knows. A process needs only one."""
    # Imported here, so that importing one module of this package does not import every family.
    from raftkv.server.command_table import CommandTable
    from raftkv.server.commands.admin import (
        acl,
        cluster,
        command,
        config,
        latency,
        memory,
        raft,
        server,
        sync,
        unsupported,
    )
    from raftkv.server.commands.connection import client, connection, pubsub
    from raftkv.server.commands.data import (
        bitmaps,
        blocking,
        dump,
        expiry,
        functions,
        geo,
        hash_expiry,
        hashes,
        hyperloglog,
        increx,
        json,
        keys,
        lcs,
        lists,
        once,
        scan,
        scripting,
        sets,
        sort,
        sorted_sets,
        stream_groups,
        stream_info,
        streams,
        strings,
    )

    families = (
        *(strings, increx, lcs, bitmaps, hyperloglog),
        *(keys, expiry, scan, dump),
        *(hashes, hash_expiry, lists, sets, sorted_sets, geo, sort, blocking),
        *(streams, stream_groups, stream_info, json),
        *(scripting, functions, once),
        *(connection, client, pubsub, acl),
        *(config, command, server, cluster, raft, latency, memory, sync, unsupported),
    )
    return CommandTable(spec for family in families for spec in family.COMMANDS)
