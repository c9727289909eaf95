"""The Redis commands: one module per family with its handlers, and the command table.

A handler gets a Keyspace or a Session, and returns a reply. It does not access connections or Raft.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.commands.table import CommandTable


def build_table() -> CommandTable:
    """Return the table of all commands that this server knows. A process needs only one."""
    # Imported here, so that an import of `commands.table` alone does not import every family.
    from raftkv.commands.connection import client, connection, pubsub
    from raftkv.commands.data import (
        bits,
        blocking,
        consumers,
        dump,
        expiry,
        functions,
        geo,
        hashes,
        hyperloglog,
        keys,
        lcs,
        lists,
        scan,
        scripting,
        sets,
        sorted_sets,
        sorting,
        stream_info,
        streams,
        strings,
    )
    from raftkv.commands.server import cluster, command, config, latency, memory, raft, refused, server
    from raftkv.commands.table import CommandTable
    from raftkv.commands.users import acl

    families = (
        *(strings, lcs, bits, hyperloglog),
        *(keys, expiry, scan, dump),
        *(hashes, lists, sets, sorted_sets, geo, sorting, blocking),
        *(streams, consumers, stream_info),
        *(scripting, functions),
        *(connection, client, pubsub, acl),
        *(config, command, server, cluster, raft, latency, memory, refused),
    )
    return CommandTable(spec for family in families for spec in family.COMMANDS)
