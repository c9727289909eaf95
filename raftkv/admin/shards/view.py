"""Reads the reply to RAFT SHARDS, for the commands that work with and without shards."""

from __future__ import annotations

from typing import Final

from msgspec import DecodeError, json

from raftkv.admin.cluster import ClusterClient, decode_reply
from raftkv.admin.connection import Address, AdminError, Refused
from raftkv.engine.status import ErrorCode
from raftkv.server.sharding.state.views import ClusterView

#: `shards_in` reads its reply.
ASK_SHARDS: Final = (b"RAFT", b"SHARDS")


async def ask_view(cluster: ClusterClient) -> ClusterView | None:
    """Return the shards as any node sees them, or None if the cluster is not sharded. Raises AdminError."""
    try:
        reply = await cluster.on_any("RAFT", "SHARDS")
    except Refused as refusal:
        if refusal.code == ErrorCode.NO_SHARDS:  # even users without the permission get this reply
            return None
        raise AdminError(f"{cluster.node} does not list its shards: {refusal}") from None
    return decode_reply(cluster.node, reply, ClusterView)


def view_in(reply: object, asked: Address) -> ClusterView | None:
    """Decode RAFT SHARDS. None if the cluster is not sharded. Superseded by `ask_view`."""
    if (
        reply if isinstance(reply, Refused) else Refused(reply)
    ).code == ErrorCode.NO_SHARDS:  # any user gets this reply
        return None
    if str(reply).startswith("NOPERM"):
        raise AdminError(f"{asked} is part of a shard, so the user needs the right +raft|shards: {reply}")
    if not isinstance(reply, bytes):
        raise AdminError(f"{asked} does not list its shards: {reply}")
    try:
        return json.decode(reply, type=ClusterView)
    except DecodeError as error:
        raise AdminError(f"{asked} sent an invalid list of shards: {error}") from None
