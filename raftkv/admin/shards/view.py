"""Reads the reply to RAFT SHARDS, for the commands that work with and without shards."""

from __future__ import annotations

from typing import Final

from msgspec import DecodeError, json

from raftkv.admin.connection import Address, AdminError
from raftkv.server.core.checks import NOT_SHARDED
from raftkv.server.sharding.state.views import ClusterView

#: `shards_in` reads its reply.
ASK_SHARDS: Final = (b"RAFT", b"SHARDS")


def view_in(reply: object, asked: Address) -> ClusterView | None:
    """Decode a node's reply to `ASK_SHARDS`. None if the cluster is not sharded. Raises AdminError."""
    if str(reply) == NOT_SHARDED.text:  # any user gets this reply
        return None
    if str(reply).startswith("NOPERM"):
        raise AdminError(f"{asked} is part of a shard, so the user needs the right +raft|shards: {reply}")
    if not isinstance(reply, bytes):
        raise AdminError(f"{asked} does not list its shards: {reply}")
    try:
        return json.decode(reply, type=ClusterView)
    except DecodeError as error:
        raise AdminError(f"{asked} sent an invalid list of shards: {error}") from None
