"""Combines the reports of all nodes into the status of the cluster, for /v1/status and the console.

The other nodes are asked only when a request needs the status, and at most about once a second.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from raftkv.engine.config.addresses import join_address
from raftkv.engine.status import SKEW_MS_MAX, STRANGER, NodeStatus
from raftkv.engine.transport.handshake import REPORT, Address, decode_struct
from raftkv.engine.transport.link import Refused
from raftkv.raft.types import ProtocolError
from raftkv.server.commands.admin.info import client_addresses
from raftkv.server.commands.admin.shard import NO_LEADER, cluster_view
from raftkv.server.node_report import NodeReport, Reports
from raftkv.server.server import Server
from raftkv.server.shards.overview import overview_of, without_table

#: Longest wait for a report, and the time for which the reports are cached.
_ASK_SECONDS: Final = 0.9
_EVENTS_MAX: Final = 50
_EVENT_CHARS_MAX: Final = 400
#: A node that has not applied this many committed entries is named in the verdict.
_LAG_MAX: Final = 1000
#: The fields of a node's report that the status repeats.
_REPORTED: Final = (
    *("role", "term", "applied_index", "disk", "disk_free_bytes", "release"),
    *("keys_count", "data_bytes", "memory_bytes", "clients_count"),
)


class StatusCollector(logging.Handler):
    """Collects the reports of the nodes. As a handler of logging, it keeps this node's newest lines."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self._events: deque[dict[str, object]] = deque(maxlen=_EVENTS_MAX)
        self._asking: asyncio.Task[dict[int, NodeReport]] | None = None
        self._asked_at = 0.0
        logging.getLogger("raftkv").addHandler(self)

    def close(self) -> None:
        logging.getLogger("raftkv").removeHandler(self)
        if self._asking is not None:
            self._asking.cancel()
        super().close()

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()[:_EVENT_CHARS_MAX].encode(errors="replace").decode()
        self._events.append({"time_ms": int(record.created * 1000), "level": record.levelname, "text": text})

    def events(self) -> list[dict[str, object]]:
        """Return the newest log lines, the oldest of them first."""
        return list(self._events)

    async def reports(self, reports: Reports) -> dict[int, NodeReport]:
        """Return the reports of this node and of the members that answer, by id."""
        now = asyncio.get_running_loop().time()
        if self._asking is None or (self._asking.done() and now >= self._asked_at + _ASK_SECONDS):
            self._asking = asyncio.create_task(_collect(reports.server, reports.own()))
            self._asked_at = now
        return await asyncio.shield(self._asking)  # other requests may wait for it too


async def _collect(server: Server, own: NodeReport) -> dict[int, NodeReport]:
    addresses = server.engine.address_book.peer_addresses(server.engine.group.core.membership.member_ids)
    others = await asyncio.gather(*(_ask(server, address) for address in addresses.values()))
    return {each.node_id: each for each in (*others, own) if each and each.cluster_id == own.cluster_id}


async def _ask(server: Server, address: Address) -> NodeReport | None:
    """Return the report of the node at an address, or None if it gives none. Its link logs the reason."""
    with suppress(OSError, Refused, ProtocolError):
        async with asyncio.timeout(_ASK_SECONDS):
            return decode_struct(NodeReport, await server.engine.links.ask_address(address, b"", kind=REPORT))
    return None


def cluster_status(
    status: NodeStatus, reports: Mapping[int, NodeReport], *, sentinel_name: str
) -> dict[str, Any]:
    """Return the object of /v1/status. `status` is this node's, and `reports` include its own."""
    term = max(report.term for report in reports.values())
    leader = next((each for each in reports.values() if each.is_serving and each.term == term), None)
    nodes = []
    problems = []
    for member in status.members:
        node_id = member.node_id
        report = reports.get(member.node_id)
        lag = max(0, leader.commit_index - report.applied_index) if leader and report else None
        nodes.append(
            {
                "id": node_id,
                "address": join_address(member.host, member.port),
                "suffrage": "removed" if member.suffrage is STRANGER else member.suffrage.value,
                "reachable": report is not None,
                "lag": lag,
                **{name: report and getattr(report, name) for name in _REPORTED},
            }
        )
        clock_error_ms = leader.clock_errors_ms.get(node_id, 0) if leader else 0
        symptoms = {
            "does not answer": report is None,
            "has lost its state, and must be replaced": report is not None and report.has_lost_state,
            "is not a member": member.suffrage is STRANGER,
            f"is {lag} entries behind": lag is not None and lag > _LAG_MAX,
            "is short of disk space": report is not None and report.disk == "short",
            "has a disk that does not respond": report is not None and report.disk == "stalled",
            "has other data than the majority": leader is not None and node_id in leader.differing,
            "has a wrong clock": abs(clock_error_ms) > SKEW_MS_MAX,
        }
        problems += [f"node {node_id} {text}" for text, holds in symptoms.items() if holds]
    if leader is not None and leader.time_lead_ms > SKEW_MS_MAX:
        problems.append(f"the cluster's time is {leader.time_lead_ms / 1000:.0f} s ahead of the clocks")

    voters = [member.node_id for member in status.members if member.is_voter]
    answering_count = sum(voter in reports and not reports[voter].has_lost_state for voter in voters)
    # A leader that has lost the majority notices that only after an election timeout.
    serves = leader is not None and 2 * answering_count > len(voters)
    verdict = "does not serve"
    if leader is not None and serves:
        verdict = "serves only reads" if leader.is_refusing_writes else "serves"
    elif 2 * answering_count > len(voters):
        problems.insert(0, "no leader is elected")
    addresses = client_addresses(status)
    return {
        "verdict": f"{verdict}: {answering_count} of {len(voters)} voters answer",
        "health": "failed" if verdict != "serves" else "degraded" if problems else "ok",
        "problems": problems,
        "cluster_id": status.cluster_id.hex(),
        "node_id": status.node_id,
        "term": term,
        "leader": leader.node_id if leader and serves else None,
        "cluster_version": status.cluster_version,
        "addresses": addresses,
        "sentinel_name": sentinel_name if addresses.keys() & {"sentinel", "tls_sentinel"} else None,
        "nodes": nodes,
    }


def shards_status(server: Server, own: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that shards add to /v1/status, or change in it. `own` is its `cluster_status`."""
    number = server.shards.number
    if server.shards.map.own_table is None:
        overview = without_table(number, repair_reason=server.shards.repair_reason)
    else:
        view = cluster_view(server, is_tls=False)
        # The nodes of this shard have just been asked, so their answers count instead of the map.
        voters = [node for node in own["nodes"] if node["suffrage"] == "voter"]
        asked = partial(
            replace,
            failure="" if own["leader"] else NO_LEADER,
            voters_count=len(voters),
            answering_count=sum(node["reachable"] for node in voters),
        )
        view = replace(view, shards=[asked(each) if each.number == number else each for each in view.shards])
        overview = overview_of(view, {number: view} if view.is_leader else {})

    problems = overview.problems + [f"in shard {number}, {text}" for text in own["problems"]]
    verdict = overview.verdict
    if overview.is_serving and own["health"] == "failed":
        verdict = f"serves only reads in shard {number}"
    is_failed = not overview.is_serving or own["health"] == "failed"
    return {
        "verdict": verdict,
        "health": "failed" if is_failed else "degraded" if problems else "ok",
        "problems": problems,
        "shard": number,
        "shard_verdict": own["verdict"],
        "shards": list(map(asdict, overview.shards)),
        "moves": overview.moves,
    }
