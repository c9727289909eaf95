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

from raftkv.cli.client import Address, Login, NodeUnavailable
from raftkv.cli.status import tables as status_module
from raftkv.cli.status.tables import ask_cluster, changes, headline, releases, table_of
from raftkv.server.monitoring.verdict import GroupStatus
from tests.integration.cli.status.reports import cluster, node, places_of, replies_of
from tests.integration.http.client import fetch
from tests.support.cli import raftkv
from tests.support.cluster import Cluster
from tests.support.driven.cluster import single_node
from tests.support.ports import free_port_run
from tests.support.waiting import wait_until
from tests.support.wire import bulk


@contextlib.asynccontextmanager
async def listener(replies: Iterable[bytes], port: int) -> AsyncIterator[None]:
    """Listen, and answer the first bytes of each connection with these replies."""

    async def on_connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"RAFT INFO JSON\r\n")
        writer.writelines(replies)
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(on_connect, "127.0.0.1", port)
    async with server:
        yield


def test_every_member_is_asked_for_its_own_figures() -> None:
    """The first node returns the members. Unreachable ones have null instead of old figures."""
    places = places_of(3)

    async def ask() -> GroupStatus:
        async with (
            listener(replies_of(1, places, role="follower", leader=2), places[1].port),
            listener(replies_of(2, places, role="leader", leader=2), places[2].port),
        ):
            return await ask_cluster(places[1], login=Login())

    status = asyncio.run(ask())
    rows = [(each.state, each.keys_count) for each in status.nodes]
    assert rows == [("follower", 0), ("leader", 0), ("unreachable", None)]
    assert releases(status) == "raftkv 0.2.1 on node 1; raftkv 0.2.2 on node 2"
    assert headline(status).endswith("   cluster version 1, held back by node 3 (not connected)")
    assert status.is_serving


def test_command_line_api_and_metrics_give_the_same_verdict(tmp_path: Path) -> None:
    with Cluster(tmp_path, with_http=True, settings={"clients_max": 8}) as nodes:
        leader = nodes.start_and_wait()
        follower = nodes.followers()[0]

        def agree_on(code: int, health: str, survivable: int, problems: list[str]) -> bool:
            done = raftkv("status", "--json", "--port", str(follower.port), cwd=tmp_path)
            printed = json.loads(done.stdout)
            served = fetch(follower.http_port, "GET", "/v1/status").json
            for status in (printed, served):
                status["nodes"] = [list(row) for row in status["nodes"]]  # their figures change
            page = fetch(nodes.node(printed["leader"] or 1).http_port, "GET", "/metrics").body
            found = done.returncode, printed["health"], printed["survivable_failures"], printed["problems"]
            is_scraped = b"\nraftkv_survivable_failures %d\n" % survivable in page
            return printed == served and is_scraped and found == (code, health, survivable, problems)

        wait_until(lambda: agree_on(0, "ok", 1, []), "a healthy cluster")
        with contextlib.ExitStack() as connections:
            for _ in range(8):
                connections.enter_context(socket.create_connection(("127.0.0.1", leader.port)))
            full = "has reached maxclients, and refuses new connections"
            wait_until(lambda: agree_on(0, "degraded", 1, [f"node {leader.node_id} {full}"]), full)
            done = raftkv("status", "--port", str(leader.port), cwd=tmp_path)
            assert (done.returncode, done.stderr) == (1, f"raftkv: 127.0.0.1:{leader.port} {full}\n")
        wait_until(lambda: agree_on(0, "ok", 1, []), "room for clients")
        nodes.wait_for_leader().ask("RAFT", "IMPORT", "BEGIN", "x", "dump.rdb", "MERGE")
        problems = ["clients can't write until the import of dump.rdb has ended"]
        wait_until(lambda: agree_on(0, "degraded", 1, problems), "the import")


def test_answer_of_another_node_is_not_counted() -> None:
    """A port may belong to another member meanwhile."""
    places = places_of(2)

    async def ask() -> GroupStatus:
        async with (
            listener(replies_of(1, places, role="leader", leader=1), places[1].port),
            listener(replies_of(1, places, role="leader", leader=1), places[2].port),
        ):
            return await ask_cluster(places[1], login=Login())

    assert [node.reachable for node in asyncio.run(ask()).nodes] == [True, False]


@pytest.mark.parametrize(
    ("replies", "reason"),
    [
        ([b"-ERR unknown command 'RAFT'\r\n"], "is not a raftkv node or is not ready: ERR unknown command"),
        ([b"-LOADING the log is being read\r\n"], "or is not ready: LOADING the log is being read"),
        ([], "the node closed the connection; if that port has TLS, add --cacert"),
        ([b"HTTP/1.1 400 Bad Request\r\n\r\n"], "does not speak Redis's protocol"),
        ([b":1\r\n"], "is not a raftkv node"),
    ],
)
def test_what_is_no_ready_node_is_said_to_be_none(replies: list[bytes], reason: str) -> None:
    """The error says what listens there instead."""
    (place,) = places_of(1).values()

    async def ask() -> None:
        async with listener(replies, place.port):
            await ask_cluster(place, login=Login())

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
            asyncio.run(ask_cluster(place, login=Login()))


def test_unreachable_node_ends_the_command_with_code_1(tmp_path: Path) -> None:
    """Exit code 1 with a clear message."""
    port = free_port_run(1)
    for extra in ([], ["--json"]):
        done = raftkv("status", "--port", str(port), *extra, cwd=tmp_path)
        assert (done.returncode, done.stdout) == (1, "")
        assert done.stderr == f"raftkv: 127.0.0.1:{port} can't be reached: Connection refused\n"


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


def test_full_disks_end_the_command_with_code_3(tmp_path: Path) -> None:
    port = free_port_run(1)
    full = single_node()
    full.room = replace(full.room, free_bytes=200 << 20)
    full.cluster.run(1500)

    async def ask() -> subprocess.CompletedProcess[str]:
        async with listener([bulk(full.ask("RAFT INFO JSON")[0].decode())], port):
            return await asyncio.to_thread(raftkv, "status", "--port", str(port), cwd=tmp_path)

    done = asyncio.run(ask())
    lines = ["serves only reads: 1 of 1 voter answers", "node 1 is short of disk space"]
    assert (done.returncode, done.stdout.splitlines()[:2]) == (3, lines)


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
    locked = cluster(replace(node(1, None), reachable=True, refusal="password"), leader=None)
    assert changes(later, locked) == ["node 1 refuses the password"]


def test_disks_that_hang_or_fill_up_are_lines() -> None:
    """The lines appear long before the disks affect the cluster."""
    well = cluster(node(1, "leader"), leader=1)
    short = cluster(replace(node(1, "leader"), disk="short"), leader=1)
    assert changes(replace(well, nodes=[replace(well.nodes[0], disk="ok")]), short) == [
        "node 1 is short of disk space"
    ]
    stalled = cluster(replace(node(1, "leader"), disk="stalled"), leader=1)
    assert changes(short, stalled) == ["node 1 has a disk that does not respond"]
    again = cluster(replace(node(1, "leader"), disk="ok"), leader=1)
    assert changes(stalled, again) == ["node 1 has a working disk again"]


def test_damage_and_a_removal_are_lines() -> None:
    well = cluster(node(1), leader=None)
    damaged = cluster(replace(node(1), damage="bad block"), leader=None)
    assert (changes(well, damaged), changes(damaged, damaged)) == (["node 1 is damaged: bad block"], [])
    removed = cluster(replace(node(1), suffrage="removed"), leader=None)
    assert changes(well, removed) == ["node 1 was removed from the cluster"]
    assert changes(None, removed) == ["node 1 answers at h:1 as removed node, term 3"]


def test_a_node_that_lets_in_strangers_is_marked() -> None:
    """This is only meant for the time in which cluster_secret is introduced."""
    console = Console(width=120, record=True, file=io.StringIO())
    console.print(table_of(cluster(replace(node(1, "leader"), is_open=True), leader=1), notes={}))
    assert "leader, accepts nodes without cluster_secret" in console.export_text()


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


@pytest.mark.parametrize("host", ["a..b", "h" * 64, "\udcff"])
def test_what_can_be_no_host_name_is_told(host: str) -> None:
    """Python's codecs refuse it before any resolver is asked."""
    with pytest.raises(NodeUnavailable, match=r"can't be reached: .* is not a host name"):
        asyncio.run(ask_cluster(Address(host, 1), login=Login()))
