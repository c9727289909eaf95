"""`raftkv status`: its requests, how it combines the replies, and its output if there are none."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import socket
import subprocess
from collections.abc import AsyncIterator, Iterable
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from raftkv.cli import status as status_module
from raftkv.cli.client import Address, NodeUnavailable
from raftkv.cli.status import (
    ClusterStatus,
    NodeSummary,
    ask_cluster,
    ask_members,
    assemble,
    changes,
    headline,
    lag_of,
    releases,
    table_of,
)
from tests.integration.cli.command import raftkv
from tests.support.ports import free_port_run
from tests.support.wire import bulk

CLUSTER_ID = "0123456789abcdef0123456789abcdef"


#: Fields that only node 2 has.
_ILLS = "raft_disk:short\r\nraft_cluster_secret:optional\r\nraft_differing_nodes:1,3"


def text_in(reply: bytes) -> str:
    """Return the text of an encoded bulk string."""
    return reply.decode().partition("\r\n")[2].removesuffix("\r\n")


def replies_of(
    node_id: int, places: dict[int, Address], *, role: str, leader: int, term: int = 3
) -> list[bytes]:
    """Return a node's replies to the four requests, in the format of RedisRaft's and Redis's INFO."""
    others = "".join(
        f"raft_node{other}:id={other},state=connected,voting=yes,addr={place.host},port={place.port}\r\n"
        for other, place in places.items()
        if other != node_id
    )
    raft = (
        f"# Raft\r\nraft_cluster_id:{CLUSTER_ID}\r\nraft_node_id:{node_id}\r\nraft_state:up\r\n"
        f"raft_role:{role}\r\nraft_leader_id:{leader}\r\nraft_current_term:{term}\r\n"
        f"raft_current_index:{100 + node_id}\r\nraft_commit_index:{90 + node_id}\r\n"
        f"raft_voters:{','.join(map(str, places))}\r\n"
        f"raft_cluster_version:1\r\nraft_cluster_version_held_back_by:node 3 (not connected)\r\n"
        f"raft_last_applied_index:{80 + node_id}\r\n{others}{_ILLS if node_id == 2 else ''}\r\n"
    )
    state = "ok" if leader else "fail"
    own = places[node_id]
    nodes = (
        f"{'f' * 40} 127.0.0.1:1@10001 master - 0 0 1 connected 0-16383\n"
        f"{'e' * 40} {own.host}:{own.port}@{own.port + 10000} myself,slave {'f' * 40} 0 0 1 connected\n"
    )
    server = (
        f"# Server\r\nredis_version:7.4.0\r\nraftkv_version:0.2.{node_id}\r\nprocess_id:{4000 + node_id}\r\n"
        "connected_clients:7\r\nused_memory_rss:9000\r\nlog_size_bytes:100\r\nstate_size_bytes:20\r\n"
        "db0:keys=30,expires=1,avg_ttl=0\r\ndb11:keys=4,expires=0,avg_ttl=0\r\n"
    )
    return [bulk(server), bulk(raft), bulk(f"cluster_state:{state}\r\n"), bulk(nodes)]


@contextlib.asynccontextmanager
async def listener(replies: Iterable[bytes], port: int) -> AsyncIterator[None]:
    """Listen, and answer the first bytes of each connection with these replies."""

    async def on_connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"CLUSTER NODES\r\n")
        writer.writelines(replies)
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(on_connect, "127.0.0.1", port)
    async with server:
        yield


def places_of(count: int) -> dict[int, Address]:
    """Return free addresses for this number of nodes."""
    first = free_port_run(count)
    return {node_id: Address("127.0.0.1", first + node_id - 1) for node_id in range(1, count + 1)}


def test_every_member_is_asked_for_its_own_figures() -> None:
    """The first node returns the members. Unreachable ones have null instead of old figures."""
    places = places_of(3)

    async def ask() -> ClusterStatus:
        async with (
            listener(replies_of(1, places, role="follower", leader=2), places[1].port),
            listener(replies_of(2, places, role="leader", leader=2), places[2].port),
        ):
            return await ask_cluster(places[1])

    expected_nodes = [
        {"id": 1, "address": str(places[1]), "role": "follower", "term": 3, "commit_index": 91}
        | {"applied_index": 81, "last_index": 101, "reachable": True, "pid": 4001, "disk": "ok"},
        {"id": 2, "address": str(places[2]), "role": "leader", "term": 3, "commit_index": 92}
        | {"applied_index": 82, "last_index": 102, "reachable": True, "pid": 4002, "disk": "short"},
        {"id": 3, "address": str(places[3]), "role": None, "term": None, "commit_index": None}
        | {"applied_index": None, "last_index": None, "reachable": False, "pid": None, "disk": None},
    ]
    status = asyncio.run(ask())
    voting = {"suffrage": "voter", "behind": None, "snapshot_percent": None}
    usage = {"keys_count": 34, "data_bytes": 120, "memory_bytes": 9000, "clients_count": 7}
    versions = ("0.2.1", "0.2.2", None)
    assert status.as_json() == {
        "cluster_id": CLUSTER_ID,
        "term": 3,
        "leader": 2,
        "is_serving": True,
        "nodes": [
            row
            | voting
            | {"release": each, "is_open": each and row["id"] == 2, "has_other_data": row["id"] != 2}
            | {"plain_links": None, "has_lost_state": False, "clock_error_ms": None}
            | (usage if row["reachable"] else dict.fromkeys(usage))
            for row, each in zip(expected_nodes, versions, strict=True)
        ],
        "cluster_version": 1,
        "cluster_version_held_back_by": "node 3 (not connected)",
        "voters": [1, 2, 3],
        "addresses": {},
        "sentinel_name": None,
        "time_lead_ms": 0,
        "import_source": None,
        "verdict": "serves: 2 of 3 voters answer",
    }
    assert releases(status) == "raftkv 0.2.1 on node 1; raftkv 0.2.2 on node 2"
    assert headline(status).endswith("   cluster version 1, held back by node 3 (not connected)")
    assert status.is_serving


def test_the_leader_says_who_has_yet_to_catch_up() -> None:
    """INFO raft has lines for learners and for members that are being sent a snapshot."""
    places = places_of(4)

    async def ask() -> ClusterStatus:
        server, raft, info, nodes = replies_of(1, places, role="leader", leader=1)
        text = text_in(raft)
        learner, staged = (f"port={places[node_id].port}" for node_id in (3, 4))
        text = text.replace(learner, f"{learner},role=learner,lag=12")
        text = text.replace(staged, f"{staged},role=staged,lag=90,snapshot_percent=37")
        async with (
            listener([server, bulk(text), info, nodes], places[1].port),
            listener(replies_of(3, places, role="follower", leader=1), places[3].port),
            listener(replies_of(4, places, role="follower", leader=1), places[4].port),
        ):
            return await ask_cluster(places[1])

    status = asyncio.run(ask())
    shown = [(row.suffrage, row.behind, row.snapshot_percent) for row in status.nodes]
    assert shown == [("voter", None, None), ("voter", None, None), ("learner", 12, None), ("staged", 90, 37)]
    roles = list(table_of(status, notes={}).columns[2].cells)
    assert roles == ["leader", "unreachable", "learner, 12 entries behind", "staged, snapshot 37 %"]


def test_a_removed_node_is_shown_as_one() -> None:
    """It still runs and believes to be a follower, but the leader does not list it as a member."""
    places = places_of(2)

    async def ask() -> ClusterStatus:
        async with (
            listener(replies_of(1, {1: places[1]}, role="leader", leader=1), places[1].port),
            listener(replies_of(2, places, role="follower", leader=1), places[2].port),
        ):
            return await ask_cluster(places[2])

    status = asyncio.run(ask())
    assert [row.suffrage for row in status.nodes] == ["voter", "removed"]
    assert list(table_of(status, notes={}).columns[2].cells)[1].startswith("removed, ")


def test_a_leader_that_is_not_asked_is_believed_to_serve_if_its_followers_say_so() -> None:
    """`raftkv up` runs only some of the nodes, and another one may lead. A removed node knows no leader."""
    places = places_of(2)

    async def ask() -> ClusterStatus:
        server, raft, info, nodes = replies_of(1, places, role="follower", leader=0)
        removed = [server, bulk(text_in(raft).replace("raft_state:up", "raft_state:removed")), info, nodes]
        async with (
            listener(removed, places[1].port),
            listener(replies_of(2, places, role="follower", leader=3), places[2].port),
        ):
            return assemble(places, await ask_members(places))

    status = asyncio.run(ask())
    assert (status.leader, status.is_serving) == (3, True)
    assert [row.suffrage for row in status.nodes] == ["removed", None]
    before = replace(status, nodes=tuple(replace(row, suffrage=None) for row in status.nodes))
    assert changes(before, status) == ["node 1 was removed from the cluster"]
    assert changes(None, status)[0] == f"node 1 answers at {places[1]} as removed node, term 3"


def test_newest_term_decides_who_leads() -> None:
    """A deposed leader that does not know it yet is ignored (Raft §5.1)."""
    places = places_of(2)

    async def ask() -> ClusterStatus:
        async with (
            listener(replies_of(1, places, role="leader", leader=1, term=3), places[1].port),
            listener(replies_of(2, places, role="candidate", leader=0, term=4), places[2].port),
        ):
            return await ask_cluster(places[1])

    status = asyncio.run(ask())
    assert (status.term, status.leader, status.is_serving) == (4, None, False)


def test_of_one_term_the_leader_itself_is_believed() -> None:
    """A follower may not know the leader yet."""
    places = places_of(2)

    async def ask() -> ClusterStatus:
        async with (
            listener(replies_of(1, places, role="follower", leader=0), places[1].port),
            listener(replies_of(2, places, role="leader", leader=2), places[2].port),
        ):
            return await ask_cluster(places[2])

    status = asyncio.run(ask())
    assert (status.leader, status.is_serving) == (2, True)


def test_who_is_said_to_lead_and_does_not_serves_nobody() -> None:
    """It has stepped down, which the others have not noticed yet."""
    places = places_of(2)

    async def ask() -> ClusterStatus:
        async with (
            listener(replies_of(1, places, role="follower", leader=2), places[1].port),
            listener(replies_of(2, places, role="follower", leader=1), places[2].port),
        ):
            return await ask_cluster(places[1])

    status = asyncio.run(ask())
    assert (status.leader, status.is_serving) == (1, False)


def test_answer_of_another_node_is_not_counted() -> None:
    """A port may belong to another member meanwhile."""
    places = places_of(2)

    async def ask() -> ClusterStatus:
        async with (
            listener(replies_of(1, places, role="leader", leader=1), places[1].port),
            listener(replies_of(1, places, role="leader", leader=1), places[2].port),
        ):
            return await ask_cluster(places[1])

    assert [node.reachable for node in asyncio.run(ask()).nodes] == [True, False]


@pytest.mark.parametrize(
    ("replies", "reason"),
    [
        ([bulk("process_id:1"), bulk(""), bulk(""), bulk("")], "INFO has no raft section"),
        ([b"-LOADING the log is being read\r\n"] * 4, "or is not ready: LOADING the log is being read"),
        ([bulk("")], "the node closed the connection; if that port has TLS, add --cacert"),
        ([b"HTTP/1.1 400 Bad Request\r\n\r\n"], "does not speak Redis's protocol"),
        ([b":1\r\n"] * 4, "the reply is not a text"),
    ],
)
def test_what_is_no_ready_node_is_said_to_be_none(replies: list[bytes], reason: str) -> None:
    """The error says what listens there instead."""
    (place,) = places_of(1).values()

    async def ask() -> None:
        async with listener(replies, place.port):
            await ask_cluster(place)

    with pytest.raises(NodeUnavailable) as caught:
        asyncio.run(ask())
    assert str(caught.value).startswith(f"{place} ")
    assert reason in str(caught.value)


def test_silent_node_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every request has a time limit."""
    monkeypatch.setattr(status_module, "ANSWER_SECONDS_MAX", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        place = Address("127.0.0.1", silent.getsockname()[1])
        with pytest.raises(NodeUnavailable, match=r"did not answer within 0\.05 s"):
            asyncio.run(ask_cluster(place))


def test_unreachable_node_ends_the_command_with_code_1(tmp_path: Path) -> None:
    """Exit code 1 with a clear message."""
    port = free_port_run(1)
    for extra in ([], ["--json"]):
        done = raftkv("status", "--port", str(port), *extra, cwd=tmp_path)
        assert (done.returncode, done.stdout) == (1, "")
        assert done.stderr == f"raftkv: 127.0.0.1:{port} can't be reached: Connection refused\n"


def node(node_id: int, role: str | None = "follower", *, term: int = 3, applied: int = 10) -> NodeSummary:
    """Return a row. Without a role, the node is unreachable."""
    if role is None:
        return NodeSummary(node_id, f"h:{node_id}", None, None, None, None, None, reachable=False, pid=None)
    return NodeSummary(
        node_id, f"h:{node_id}", role, term, applied, applied, applied, reachable=True, pid=node_id
    )


def cluster(*nodes: NodeSummary, leader: int | None, term: int = 3) -> ClusterStatus:
    """Return a status that is ready if it has a leader."""
    return ClusterStatus(CLUSTER_ID, term, leader, leader is not None, nodes)


@pytest.mark.parametrize(
    ("roles", "leader", "verdict"),
    [
        (("leader", "follower", "follower"), 1, "serves: 3 of 3 voters answer"),
        (("candidate", None, None), None, "does not serve: 1 of 3 voters answers"),
        (("candidate", "follower", None), None, "does not serve: no leader, although 2 of 3 voters answer"),
        (
            (None, "follower", "follower"),
            1,
            "does not serve: the leader, node 1, does not answer; 2 of 3 voters answer",
        ),
    ],
)
def test_the_verdict_counts_only_voters(roles: tuple[str | None], leader: int | None, verdict: str) -> None:
    """Node 4 is a learner that answers."""
    nodes = tuple(node(node_id, role) for node_id, role in enumerate([*roles, "follower"], 1))
    assert ClusterStatus(CLUSTER_ID, 3, leader, "leader" in roles, nodes, voters=(1, 2, 3)).verdict == verdict


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_a_cluster_that_does_not_serve_ends_the_command_with_code_3(
    tmp_path: Path, options: tuple[str]
) -> None:
    places = places_of(3)

    async def ask() -> subprocess.CompletedProcess[str]:
        async with listener(replies_of(1, places, role="candidate", leader=0), places[1].port):
            return await asyncio.to_thread(
                raftkv, "status", "--port", str(places[1].port), *options, cwd=tmp_path
            )

    done = asyncio.run(ask())
    verdict = json.loads(done.stdout)["verdict"] if options else done.stdout.splitlines()[0]
    assert (done.returncode, verdict) == (3, "does not serve: 1 of 3 voters answers")
    assert options or done.stdout.splitlines()[-1] == "raftkv 0.2.1"


def test_only_changes_are_lines() -> None:
    """A line is printed for each change, but not for changed indexes."""
    nothing = cluster(node(1, None), node(2, None), leader=None)
    elected = cluster(node(1, "leader"), node(2), leader=1)
    later = cluster(node(1, "leader", applied=99), node(2, applied=98), leader=1)
    lost = cluster(node(1, None), node(2, "candidate"), leader=None)
    again = cluster(node(1, None), node(2, "leader", term=4), leader=2, term=4)
    assert changes(None, nothing) == []
    assert changes(nothing, elected) == [
        "node 1 answers at h:1 as leader, term 3",
        "node 2 answers at h:2 as follower, term 3",
        "node 1 is the leader of term 3",
        "the cluster is ready",
    ]
    assert changes(elected, later) == []
    assert changes(later, lost) == ["node 1 does not answer", "no leader", "the cluster can't serve requests"]
    assert changes(lost, again) == ["node 2 is the leader of term 4", "the cluster is ready"]
    locked = cluster(replace(node(1, None), reachable=True), leader=None)
    assert changes(later, locked) == ["node 1 refuses the password"]


def test_disks_that_hang_or_fill_up_are_lines_and_shown() -> None:
    """The lines appear long before the disks affect the cluster."""
    well = cluster(node(1, "leader"), leader=1)
    short = cluster(replace(node(1, "leader"), disk="short"), leader=1)
    assert changes(replace(well, nodes=(replace(well.nodes[0], disk="ok"),)), short) == [
        "node 1 is short of disk space"
    ]
    stalled = cluster(replace(node(1, "leader"), disk="stalled"), leader=1)
    assert changes(short, stalled) == ["node 1 has a disk that does not respond"]
    again = cluster(replace(node(1, "leader"), disk="ok"), leader=1)
    assert changes(stalled, again) == ["node 1 has a working disk again"]
    console = Console(width=120, record=True, file=io.StringIO())
    console.print(table_of(short, notes={}))
    assert "leader, disk short" in console.export_text()


def test_a_node_with_other_data_than_the_majority_is_marked() -> None:
    """The leader has found the difference."""
    status = cluster(replace(node(1, "leader"), has_other_data=True), leader=1)
    assert list(table_of(status, notes={}).columns[2].cells) == ["leader, DATA DIFFER"]


def test_a_node_that_lets_in_strangers_is_marked() -> None:
    """This is only meant for the time in which cluster_secret is introduced."""
    console = Console(width=120, record=True, file=io.StringIO())
    console.print(table_of(cluster(replace(node(1, "leader"), is_open=True), leader=1), notes={}))
    assert "leader, accepts nodes without cluster_secret" in console.export_text()


def test_lag_counts_from_the_leaders_commit() -> None:
    """It is never negative, although the nodes reply at different times."""
    status = cluster(
        node(1, "leader", applied=10), node(2, applied=7), node(3, applied=12), node(4, None), leader=1
    )
    assert [lag_of(each, status) for each in status.nodes] == [0, 3, 0, None]


def test_table_shows_unreachable_nodes_and_notes() -> None:
    """One row per member, reachable or not."""
    console = Console(width=120, record=True, file=io.StringIO())
    console.print(table_of(cluster(node(1, "leader"), node(2, None), leader=1), notes={2: "exit code 1"}))
    text = console.export_text()
    assert text.splitlines()[0].strip() == headline(cluster(leader=1)).strip()
    assert [line.split()[:3] for line in text.splitlines()[2:4]] == [
        ["1", "h:1", "leader"],
        ["2", "h:2", "unreachable"],
    ]
    assert "exit code 1" in text.splitlines()[3]


def test_json_is_one_object() -> None:
    """Scripts depend on the keys and their order."""
    status = cluster(node(1, "leader"), leader=1).as_json()
    keys = [
        "cluster_id",
        "term",
        "leader",
        "is_serving",
        "nodes",
        "cluster_version",
        "cluster_version_held_back_by",
        "voters",
        "addresses",
        "sentinel_name",
        "time_lead_ms",
        "import_source",
        "verdict",
    ]
    assert list(json.loads(json.dumps(status))) == keys
    (row,) = json.loads(json.dumps(status))["nodes"]
    assert list(row) == [
        "id",
        "address",
        "role",
        "term",
        "commit_index",
        "applied_index",
        "last_index",
        "reachable",
        "pid",
        "disk",
        "suffrage",
        "behind",
        "snapshot_percent",
        "release",
        "is_open",
        "plain_links",
        "has_other_data",
        "has_lost_state",
        "clock_error_ms",
        "keys_count",
        "data_bytes",
        "memory_bytes",
        "clients_count",
    ]


@pytest.mark.parametrize("host", ["a..b", "h" * 64, "\udcff"])
def test_what_can_be_no_host_name_is_told(host: str) -> None:
    """Python's codecs refuse it before any resolver is asked."""
    with pytest.raises(NodeUnavailable, match=r"can't be reached: .* is not a host name"):
        asyncio.run(ask_cluster(Address(host, 1)))
