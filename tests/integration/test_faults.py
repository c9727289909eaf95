"""Nodes that die, stop, pause or lose their disk while the cluster serves."""

from __future__ import annotations

import contextlib
import resource
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
import redis.exceptions

from tests.integration.steps import check, put
from tests.support.cli import raftkv
from tests.support.cluster import Cluster, NodeProcess
from tests.support.waiting import wait_until
from tests.support.wire import NoAnswer, Wire, ask, error_prefix

#: Errors after which nothing was done.
_DEFINITE = {"CLUSTERDOWN", "MOVED", "TRYAGAIN", "LOADING"}


@contextlib.contextmanager
def request_timeout(node: NodeProcess, timeout_ms: int) -> Iterator[None]:
    """Change the request timeout of a node for a while."""
    name = "request-timeout-ms"
    (fields,) = node.ask("RAFT", "CONFIG", "GET", name)
    before = fields[fields.index(b"value") + 1]
    assert node.ask("RAFT", "CONFIG", "LOCAL", name, timeout_ms) == b"OK"
    try:
        yield
    finally:
        assert node.ask("RAFT", "CONFIG", "LOCAL", name, before) == b"OK"


# -- the leader's disk hangs ------------------------------------------------------------------


def test_a_leader_whose_disk_hangs_gives_leadership_away(mended: Cluster) -> None:
    """disk_stall_ms: it becomes a follower, and can lead again when its disk works."""
    leader = mended.wait_until_whole()
    put(leader, 100)
    for name, value in (("disk-stall-ms", "500"), ("debug-sync-delay-ms", "60000")):
        assert ask(leader.port, "CONFIG", "SET", name, value) == b"OK"
    with leader.connect() as wire:
        wire.send(("SET", "key:0", "value 0"))
        mended.wait_for(lambda: _another_leader(mended, leader), "another leader")
        check(mended.wait_for_leader(), 100)
        assert leader.fields("INFO", "persistence")["disk_stalled"] == "1"
        assert ask(leader.port, "CONFIG", "SET", "debug-sync-delay-ms", "0") == b"OK"
        assert wire.receive() == b"OK"
    mended.wait_for(lambda: leader.raft()["raft_disk"] == "ok" or None, "a disk that is well")
    mended.wait_for_equal_digests()


def _another_leader(cluster: Cluster, former: NodeProcess) -> NodeProcess | None:
    leader = cluster.leader()
    return leader if leader is not former else None


# -- the leader stops -------------------------------------------------------------------------


def test_another_node_serves_after_the_leader_was_killed(mended: Cluster) -> None:
    """Three times in a row. `make bench` measures the time."""
    for _ in range(3):
        leader = mended.wait_until_whole()
        put(leader, 100)
        leader.kill()
        check(mended.wait_for_leader(), 100)
        leader.start()
    check(mended.wait_until_whole(), 100)
    mended.wait_for_equal_digests()


def test_redis_cluster_finds_the_new_leader_by_itself(mended: Cluster) -> None:
    """One client with default arguments works through three changes of the leader."""
    with redis.RedisCluster(host="127.0.0.1", port=mended.node(1).port) as client:
        for turn in range(3):
            leader = mended.wait_until_whole()
            leader.kill()
            wait_until(lambda: _is_set(client, f"turn {turn}"), "the client writes again")  # noqa: B023
            assert client.get("followed") == f"turn {turn}".encode()
            leader.start()


def _is_set(client: redis.RedisCluster, value: str) -> bool:
    try:
        return client.set("followed", value) is True
    except (redis.exceptions.RedisError, OSError) as failure:
        print(f"while there is no leader: {failure!r}")
        return False


def test_sigterm_hands_leadership_over(cluster: Cluster) -> None:
    """The successor leads before the process ends, without an election timeout."""
    leader = cluster.wait_until_whole()
    put(leader, 10)
    leader.signal(signal.SIGTERM)
    assert leader.wait_for_end() == 0
    successor = cluster.wait_for_leader()
    assert f"transferring leadership to node {successor.node_id}" in leader.log_text()
    assert "did not finish within" not in leader.log_text()
    assert "asking for votes" not in _since_first_leader(successor.log_text())
    check(successor, 10)


def _since_first_leader(log_text: str) -> str:
    """Return the log after the first election."""
    return log_text[log_text.index("is the leader in term 1,") :]


def test_acknowledged_writes_before_sigterm_of_all_are_there_afterwards(mended: Cluster) -> None:
    """All processes end with exit code 0 and start again with their data."""
    put(mended.wait_for_leader(), 1000)
    before = mended.wait_for_equal_digests()
    for node in mended.nodes:
        node.signal(signal.SIGTERM)
    assert [node.wait_for_end() for node in mended.nodes] == [0, 0, 0]
    mended.start_and_wait()
    assert mended.wait_for_equal_digests() == before
    for node in mended.nodes:
        check(node, 1000)


def test_kill_of_all_at_once_loses_nothing(mended: Cluster) -> None:
    """A majority has synced all acknowledged writes."""
    leader = mended.wait_for_leader()
    put(leader, 1000)
    for node in mended.nodes:
        node.send_kill()
    for node in mended.nodes:
        node.wait_for_end()
    mended.start_and_wait()
    mended.wait_for_equal_digests()
    for node in mended.nodes:
        check(node, 1000)


def test_expired_key_stays_away_after_a_restart(mended: Cluster) -> None:
    """A restart replays the log with the times in its entries."""
    leader = mended.wait_for_leader()
    assert ask(leader.port, "SET", "short", "1", "PX", 50) == b"OK"
    assert ask(leader.port, "SET", "long", "1", "EX", 1000) == b"OK"
    wait_until(lambda: ask(leader.port, "GET", "short") is None, "the key expires")
    for node in mended.nodes:
        node.kill()
    mended.start()
    leader = mended.wait_until_whole()
    for node in mended.nodes:
        with node.connect() as wire:
            wire.call("READONLY")
            assert wire.call("GET", "short") is None
            assert 0 < wire.call("TTL", "long") <= 1000


# -- no quorum --------------------------------------------------------------------------------


def test_without_a_quorum_requests_are_answered_with_errors_and_later_served(mended: Cluster) -> None:
    """-UNKNOWN for proposed writes, otherwise errors that exclude an effect. `Wire` detects a hang."""
    leader = mended.wait_until_whole()
    put(leader, 10)
    wires = [leader.connect() for _ in range(4)]
    for node in mended.nodes:
        if node is not leader:
            node.send_kill()
    with request_timeout(leader, 2500):  # long enough for the leader to step down
        wires[0].send(("SET", "lonely", "1"), ("GET", "lonely"))
        wires[1].send(("GET", "key:1"))
        first, second, read = wires[0].receive(), wires[0].receive(), wires[1].receive()
    print(f"without a quorum: {first!r}, {second!r}, {read!r}")
    assert error_prefix(first) in _DEFINITE | {"UNKNOWN"}
    assert error_prefix(second) in _DEFINITE | {"UNKNOWN"}
    assert read == b"value 1" or error_prefix(read) in _DEFINITE
    for command in (("SET", "later", "1"), ("GET", "key:1"), ("INCR", "counter")):
        assert error_prefix(wires[2].call(*command)) in _DEFINITE
    assert ask(leader.port, "PING") == b"PONG"
    assert leader.fields("CLUSTER", "INFO")["cluster_state"] == "fail"
    assert len(ask(leader.port, "CLUSTER", "SLOTS")) == 1
    for node in mended.nodes:
        if node is not leader:
            node.wait_for_end()
    mended.start()
    whole = mended.wait_until_whole()
    assert ask(whole.port, "GET", "later") is None
    assert ask(whole.port, "EXISTS", "counter") == 0
    assert ask(whole.port, "GET", "lonely") in (None, b"1")
    check(whole, 10)
    mended.wait_for_equal_digests()
    for wire in wires:
        wire.close()


def test_a_last_follower_serves_nothing(mended: Cluster) -> None:
    """After the leader and a follower have died, the last node serves no reads, not even with READONLY."""
    leader = mended.wait_until_whole()
    put(leader, 10)
    last, other = (node for node in mended.nodes if node is not leader)
    leader.kill()
    other.kill()
    with last.connect() as wire:
        wire.call("READONLY")
        for command in (("GET", "key:1"), ("SET", "key:1", "x")):
            assert error_prefix(wait_until(lambda: wire.call(*command), "an answer")) in _DEFINITE  # noqa: B023
    other.start()
    check(mended.wait_for_leader(), 10)


# -- a paused leader --------------------------------------------------------------------------


def test_a_leader_that_was_paused_gives_no_stale_read(mended: Cluster) -> None:
    """Requests that arrived during the pause get current values or errors."""
    for turn in range(3):
        old = mended.wait_until_whole()
        assert ask(old.port, "SET", "paused", f"old {turn}") == b"OK"
        readers = [old.connect() for _ in range(5)]
        for wire in readers[:3]:
            wire.call("READONLY")
        old.signal(signal.SIGSTOP)
        new = mended.wait_for_leader()
        assert new is not old
        assert ask(new.port, "SET", "paused", f"new {turn}") == b"OK"
        for wire in readers:
            wire.send(("GET", "paused"), ("APPEND", "paused", "!"), ("GET", "paused"))
        old.signal(signal.SIGCONT)
        for wire in readers:
            replies = [wire.receive() for _ in range(3)]
            for reply in replies[::2]:
                assert error_prefix(reply) in _DEFINITE or reply == f"new {turn}".encode(), replies
            assert error_prefix(replies[1]) in _DEFINITE, replies
            wire.close()
        assert ask(new.port, "GET", "paused") == f"new {turn}".encode()
    mended.wait_until_whole()
    mended.wait_for_equal_digests()


def test_a_paused_follower_holds_nobody_up(mended: Cluster) -> None:
    """The others are a majority. The follower catches up afterwards."""
    leader = mended.wait_until_whole()
    paused = mended.followers()[0]
    paused.signal(signal.SIGSTOP)
    put(leader, 2000)
    assert mended.wait_for_leader() is leader
    paused.signal(signal.SIGCONT)
    mended.wait_until_whole()
    mended.wait_for_equal_digests()
    check(paused, 2000)


# -- a disk that fails ------------------------------------------------------------------------


@pytest.mark.parametrize("place", ["leader", "follower"])
def test_a_node_whose_disk_fails_stops_and_the_others_go_on(cluster: Cluster, place: str) -> None:
    """After a failed write the process ends with the reason. It can start again with its data.

    A limit on the size of files simulates a full disk.
    """
    leader = cluster.wait_until_whole()
    victim = leader if place == "leader" else cluster.followers()[0]
    victim.expect_end()
    resource.prlimit(victim.pid, resource.RLIMIT_FSIZE, (1 << 18, 1 << 18))
    acknowledged = 0
    for count in range(200):
        try:
            reply = ask(cluster.wait_for_leader().port, "APPEND", "full", "x" * 5_000)
        except NoAnswer:
            break
        acknowledged += reply == (count + 1) * 5_000
    assert victim.wait_for_end() == 1
    assert "CRITICAL" in victim.log_text()
    assert "File too large" in victim.log_text()
    assert ask(cluster.wait_for_leader().port, "STRLEN", "full") >= acknowledged * 5_000
    assert acknowledged > 20
    victim.start()
    cluster.wait_until_whole()
    cluster.wait_for_equal_digests()


# -- directories ------------------------------------------------------------------------------


def test_a_wiped_node_is_replaced_only_by_a_majority_of_the_others(cluster: Cluster) -> None:
    """It has forgotten its votes. With only one other node there is no majority, with both there is."""
    leader = cluster.wait_until_whole()
    put(leader, 10)
    wiped, other = cluster.followers()
    wiped.kill()
    shutil.rmtree(wiped.data_dir)
    other.kill()
    wiped.start()
    remedy = "start a majority of the voters"
    wait_until(lambda: remedy in wiped.log_text(), "the reason in the log")

    def status_at(node: NodeProcess) -> str:
        told = raftkv("status", "--port", str(node.port), cwd=cluster.directory)
        return told.stdout + told.stderr

    wait_until(lambda: remedy in status_at(wiped), "the reason in the node's status")
    assert f"127.0.0.1:{wiped.port} is not a member yet" in status_at(leader)
    assert raftkv("drain", "--node", f"127.0.0.1:{wiped.port}", cwd=cluster.directory).returncode == 0
    with request_timeout(leader, 1000):
        for _ in range(2):
            assert error_prefix(_write_anyhow(leader)) in _DEFINITE | {"UNKNOWN"}
    other.start()
    check(cluster.wait_for_leader(), 10)
    voters = ",".join(map(str, sorted((leader.node_id, other.node_id, 4))))
    cluster.wait_for(lambda: wiped.raft().get("raft_voters") == voters, "three voters")
    cluster.wait_for_equal_digests()


def _write_anyhow(node: NodeProcess) -> object:
    with Wire(node.port) as wire:
        return wire.call("SET", "wiped", "1")


def test_another_nodes_directory_is_refused(cluster: Cluster) -> None:
    """The process ends and names the reason."""
    first, second, _ = cluster.nodes
    first.kill()
    second.kill()
    shutil.rmtree(first.data_dir)
    shutil.copytree(second.data_dir, first.data_dir)
    first.start()
    assert first.wait_for_end() != 0
    last_line = first.log_text().splitlines()[-1]
    assert str(first.data_dir) in last_line
    assert "node 2" in last_line


def test_a_directory_in_use_is_refused(mended: Cluster) -> None:
    """Two processes with one directory could vote twice."""
    victim = mended.followers()[0]
    twin = NodeProcess(victim.node_id, victim.port, victim.directory, Path(__file__).parents[2])
    twin.start()
    try:
        assert twin.wait_for_end() != 0
    finally:
        twin.close()
    assert victim.is_running()
    mended.wait_until_whole()


def test_a_cluster_killed_while_it_forms_forms_later(tmp_path: Path) -> None:
    """The nodes are killed repeatedly at different moments during their first seconds."""
    with Cluster(tmp_path) as cluster:
        for life in range(2):
            lines_before = [len(node.log_text().splitlines()) for node in cluster.nodes]
            cluster.start()
            for place, node in enumerate(cluster.nodes):
                seen = lines_before[place]
                wait_until(
                    lambda: len(node.log_text().splitlines()) >= seen + (life + place) % 3,  # noqa: B023
                    "the node gets on",
                )
                node.kill()
        cluster.start_and_wait()
        put(cluster.wait_for_leader(), 10)
        cluster.wait_for_equal_digests()


def test_a_large_write_passes_while_nodes_adopt_a_higher_limit_one_by_one(tmp_path: Path) -> None:
    """command_bytes_max: the followers refused the entry, and all later writes waited behind it."""
    with Cluster(tmp_path, settings={"command_bytes_max": 1024}) as cluster:
        cluster.start_and_wait()
        first = cluster.node(1)
        first.terminate()
        file = first.directory / "node.toml"
        file.write_text(file.read_text().replace("command_bytes_max=1024", "command_bytes_max=4mb"))
        first.start()

        def first_leads() -> bool | None:
            leader = cluster.wait_until_whole()
            return leader is first or leader.ask("RAFT", "TRANSFER", 1) == 1 or None

        cluster.wait_for(first_leads, "the node with the higher limit leads")
        assert first.ask("SET", "large", "v" * (2 << 20)) == b"OK"
        put(first, 10)
        cluster.wait_for_equal_digests()
