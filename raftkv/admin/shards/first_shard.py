"""Does the work of `raftkv shard init`: explains what will change, and makes a cluster shard 1.

The leader completes the work even if this program is gone. So it can be interrupted and run again.
"""

from __future__ import annotations

import textwrap
from collections import Counter
from dataclasses import dataclass
from typing import Final

from msgspec import json

from raftkv.admin.cluster import ClusterClient
from raftkv.admin.connection import AdminError
from raftkv.admin.shards.moves import client_of, init
from raftkv.engine.config.addresses import name_nodes
from raftkv.server.core.keyspace.databases import DATABASE_COUNT
from raftkv.server.core.keyspace.ownership import FIRST_SHARD
from raftkv.server.sharding.state.migration import INIT_IN_IMPORT, INIT_OF_REPLACEMENT
from raftkv.server.sharding.state.views import InitState

_ANSWER_SECONDS: Final = 2.0
_POLL_SECONDS: Final = 0.5
_HOSTS_SHOWN_MAX: Final = 10
_LINE_WIDTH: Final = 100


@dataclass(frozen=True, slots=True)
class InitPreview:
    """What the cluster knows about the effects of `init`."""

    #: The leader's.
    state: InitState
    #: HOST:PORT of the members' cluster ports.
    addresses: list[str]
    #: Like that of `InitState`, for all nodes that have answered.
    clients_by_host: Counter[str]
    silent_ids: list[int]


async def preview(cluster: ClusterClient) -> InitPreview:
    """Ask all nodes. Raises AdminError, also if the cluster can't become shard 1."""
    leader = client_of(cluster)
    state = await _ask_leader(leader)
    if state.shard > FIRST_SHARD:
        raise AdminError(
            f"this is shard {state.shard}, which registers by itself; only shard 1 is initialized"
        )
    if state.replaces_first_shard:
        raise AdminError(INIT_OF_REPLACEMENT.text.removeprefix("ERR "))
    if state.is_importing and not state.has_table:
        raise AdminError(INIT_IN_IMPORT.text.removeprefix("ERR "))
    members = await leader.members()
    states, _ = await cluster.for_nodes(member.address for member in members).on_all(
        *("RAFT", "SHARD", "INITSTATE"),
        reply_type=InitState,
        seconds_max=_ANSWER_SECONDS,
        is_sufficient=lambda _state: False,
    )
    return InitPreview(
        state,
        [str(member.address) for member in members],
        sum((Counter(each.clients_by_host) for each in states.values()), Counter()),
        [member.id for member in members if member.address not in states],
    )


async def _ask_leader(leader: ClusterClient) -> InitState:
    return json.decode(await leader.on_leader("RAFT", "SHARD", "INITSTATE"), type=InitState)


def explanation_of(found: InitPreview) -> str:
    """Return what will change for the cluster's clients, as paragraphs for a terminal."""
    keys_by_db = found.state.keys_by_db
    others_count = sum(count for db, count in keys_by_db.items() if db)
    changes = [
        f"Database 0 ({_counted(keys_by_db.get(0, 0), 'key')}) is sharded. It needs a client for Redis"
        f" Cluster, and the cluster ports: {', '.join(found.addresses)}. Standalone and Sentinel clients get"
        " errors in it.",
        "In database 0, the keys of each command must share a slot, also in scripts and over HTTP."
        " SWAPDB, MOVE and COPY can't take keys into it or out of it.",
        f"The databases 1 to 15 ({_counted(others_count, 'key')}) stay on the standalone and Sentinel"
        " ports of these nodes, and work as before. FLUSHALL only flushes the databases of its port.",
        "Once slots move, the HTTP API redirects requests for their keys with the status 307.",
        "Restricted users of raftkv status, backup, import, export and compare also need +raft|shards.",
    ]
    paragraphs = [
        "This cluster becomes shard 1, without a restart. That can't be undone. For its clients:",
        "\n".join(textwrap.fill(f"* {each}", _LINE_WIDTH, subsequent_indent="  ") for each in changes),
        textwrap.fill(_clients_text(found), _LINE_WIDTH),
    ]
    free_db = next((db for db in range(1, DATABASE_COUNT) if db not in keys_by_db), None)
    if free_db is not None and (found.clients_by_host or keys_by_db.get(0)):
        paragraphs.append(
            "To keep an application working that needs a single server, do this first:\n"
            f"  stop it, run `SWAPDB 0 {free_db}` on a standalone port, and start it with a URL that ends in"
            f" /{free_db}.\nThat takes ALL keys out of database 0, so they are not sharded."
        )
    return "\n\n".join(paragraphs) + "\n"


def _clients_text(found: InitPreview) -> str:
    clients = found.clients_by_host
    text = "No standalone or Sentinel client has selected database 0 now."
    if clients:
        hosts = [f"{count} from {host}" for host, count in clients.most_common(_HOSTS_SHOWN_MAX)]
        hosts += ["..."] * (len(clients) > _HOSTS_SHOWN_MAX)
        text = (
            f"WARNING: database 0 is selected by {_counted(clients.total(), 'connection')} of standalone or"
            f" Sentinel clients ({', '.join(hosts)}). Their commands on keys will fail."
        )
    if found.silent_ids:
        text += f" This omits the clients of {name_nodes(found.silent_ids)}, which did not answer."
    return text


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


async def init_and_wait(cluster: ClusterClient) -> None:
    """Make a cluster shard 1, and wait until slots can move. Raises AdminError."""
    await init(cluster)
    leader = client_of(cluster)
    last = None
    while True:
        state = await _ask_leader(leader)
        if state.has_table and state.relocation is None:
            return
        doing = "the leader has changed"
        if state.relocation is not None:
            doing = f"{_counted(state.relocation.copied_pages_count, 'page')} of renamed collections copied"
            doing += "; paused, because a disk is nearly full" * state.is_low_on_space
            checked_count = state.relocation.checked_keys_count
            total = state.keys_by_db.get(0, 0)
            cluster.reporter.progress("checking", checked_count, total, unit="keys", detail=doing)
        if state.relocation != last:  # the timeout only counts time without progress
            last = state.relocation
            leader.restart_timeout()
        await leader.pause(
            f"the cluster is shard 1, and goes on without this command; {doing}", seconds=_POLL_SECONDS
        )
