"""Fills the small disks of three nodes with default settings. No node may exit, and all must recover.

Each disk is a tmpfs, so a run needs up to three times `--disk-mb` of memory.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

from tests.robustness.chaos.ballast import VALUE_BYTES, Ballast, ask_standalone, key_of, wait_for_writes
from tests.robustness.chaos.disks import SmallDisk
from tests.robustness.options import Options, say
from tests.support.cli import raftkv
from tests.support.cluster import Cluster, NodeProcess
from tests.support.wire import NoAnswer, error_prefix

_MB = 1 << 20
_KEYS_PER_MB = _MB // VALUE_BYTES
_READ_PAUSE_SECONDS = 0.2


class Bench:
    """A running cluster on small disks."""

    def __init__(self, stack: ExitStack, directory: Path, *, disk_mb: int) -> None:
        self.cluster = Cluster(directory)
        self.disk_mb = disk_mb
        self.disks = {node: SmallDisk(node.data_dir, size_bytes=disk_mb * _MB) for node in self.cluster.nodes}
        for disk in self.disks.values():
            stack.enter_context(closing(disk)).open()
        stack.enter_context(self.cluster).start_and_wait()
        wait_for_writes(self.cluster)
        self.ballast = Ballast(self.cluster)

    def write(self, data_mb: int) -> None:
        """Set the first keys, with this much data. Repeat what is refused until the nodes have made room."""
        numbers, step = range(data_mb * _KEYS_PER_MB), 4 * _KEYS_PER_MB
        for first in numbers[::step]:
            self.cluster.wait_for(partial(self.ballast.write, numbers[first : first + step]), "room")

    def fill(self) -> None:
        """Write until the nodes refuse, even after they have given back the space of their logs."""

        def stays_refused() -> bool:
            is_answered = all(map(_is_at_rest, self.cluster.nodes))
            if not self.ballast.write([self.ballast.count]):
                return is_answered
            self.ballast.write_until_refused()
            return False

        self.ballast.write_until_refused()
        self.ballast.delete([self.ballast.count])
        self.cluster.wait_for(stays_refused, "writes stay refused")

    def occupy(self, node: NodeProcess, *, spare_mb: int) -> None:
        """Let another program take all but this much of a node's disk."""
        size_bytes = shutil.disk_usage(node.data_dir).free - spare_mb * _MB
        assert size_bytes > 0, f"node {node.node_id} has less than {spare_mb} MB free"
        subprocess.run(["fallocate", "-l", str(size_bytes), node.data_dir / "foreign"], check=True)

    def wait_for_event(self, node: NodeProcess, event: str) -> None:
        self.cluster.wait_for(lambda: f"[{event}]" in node.log_text(), f"node {node.node_id} logs {event}")

    def check_data(self) -> None:
        """All nodes must take writes, and have the same rows, with exactly the acknowledged keys."""
        wait_for_writes(self.cluster)
        keys = {key_of(number).encode() for number in self.ballast.stored}
        for node in self.cluster.nodes:
            (found,) = ask_standalone(node, ("KEYS", "ballast:*"))
            assert set(found) == keys, f"node {node.node_id} has {len(found)} keys instead of {len(keys)}"
        self.cluster.wait_for_equal_digests()

    @contextmanager
    def reading(self) -> Iterator[list[float]]:
        """Read from all nodes during the block. No read may fail. Yield the list of their seconds."""
        is_over = threading.Event()
        seconds: list[float] = []
        failures: list[str] = []

        def read(node: NodeProcess) -> None:
            while not is_over.wait(_READ_PAUSE_SECONDS):
                begin = time.monotonic()
                try:
                    (reply,) = ask_standalone(node, ("STRLEN", key_of(1)))
                except NoAnswer as failure:
                    reply = failure
                seconds.append(time.monotonic() - begin)
                if reply not in (0, VALUE_BYTES):
                    failures.append(f"node {node.node_id}: {reply}")

        threads = [threading.Thread(target=read, args=(node,)) for node in self.cluster.nodes]
        for thread in threads:
            thread.start()
        try:
            yield seconds
        finally:
            is_over.set()
            for thread in threads:
                thread.join()
        assert not failures, f"{len(failures)} reads failed: {failures[:3]}"


def _mb_in(node: NodeProcess, pattern: str) -> int:
    """Return the size of the files in these directories of a node."""
    size_bytes = 0
    for file in node.data_dir.glob(f"{pattern}/*"):
        with suppress(FileNotFoundError):  # RocksDB has deleted it since it was listed
            size_bytes += file.stat().st_size
    return size_bytes // _MB


def _is_at_rest(node: NodeProcess) -> bool:
    """True if a node has seen the present free space, and has dropped its log if that space is short."""
    fields = node.fields("INFO", "persistence")
    if fields.get("disk_short_of_space") == "1" and _mb_in(node, "log") >= 4:
        return False
    return abs(int(fields.get("disk_free_bytes", 0)) - shutil.disk_usage(node.data_dir).free) < _MB


def _short_count(cluster: Cluster) -> int:
    """Return for how many nodes `raftkv status` shows disk pressure."""
    done = raftkv("status", "--port", str(cluster.nodes[0].port), cwd=cluster.directory)
    assert done.returncode in (0, 3), done.stderr
    return done.stdout.count("disk short")


def _fill_and_free(bench: Bench, free: Callable[[], None]) -> str:
    """Fill the disks, and follow the steps under "MISCONF" in docs/operate/troubleshooting.md."""
    cluster, ballast = bench.cluster, bench.ballast
    with bench.reading() as read_seconds:
        bench.fill()
        assert _short_count(cluster) >= 2, "`raftkv status` does not show a majority that is short"
        filled_mb = len(ballast.stored) // _KEYS_PER_MB
        begin = time.monotonic()
        free()
        wait_for_writes(cluster)
        writes_seconds = time.monotonic() - begin
        left_mb = len(ballast.stored) // _KEYS_PER_MB
        cluster.wait_for(
            lambda: all(_mb_in(node, "state*") <= left_mb + 8 for node in cluster.nodes),
            "the space of the deleted keys is free on every node",
        )
        freed_seconds = time.monotonic() - begin
    cluster.wait_for(lambda: _short_count(cluster) == 0, "`raftkv status` shows no disk pressure")
    bench.check_data()
    return (
        f"refused at {filled_mb} MB; writes after {writes_seconds:.1f} s, space after {freed_seconds:.1f} s;"
        f" {len(read_seconds)} reads, the slowest {max(read_seconds):.2f} s"
    )


def delete_half(bench: Bench) -> str:
    """A client writes until it is refused, and deletes every second key."""
    return _fill_and_free(bench, lambda: bench.ballast.delete(sorted(bench.ballast.stored)[::2]))


def flush_all(bench: Bench) -> str:
    """A client writes until it is refused, and sends FLUSHALL."""
    return _fill_and_free(bench, bench.ballast.flush_all)


def flood_with_deletions(bench: Bench) -> str:
    """On short disks, a client sends more bytes of deletions than a disk has, in long pipelines."""
    bench.fill()
    node, done_count = bench.cluster.followers()[0], 0
    for _ in range(bench.disk_mb // 64 + 1):
        replies = ask_standalone(node, *[("DEL", os.urandom(_MB)) for _ in range(64)])
        assert all(reply == 0 or error_prefix(reply) == "MISCONF" for reply in replies), replies
        done_count += replies.count(0)
    _flush_when_accepted(bench, node)
    return f"{done_count} MB of deletions were accepted"


def outgrow_a_follower(bench: Bench) -> str:
    """The data outgrows one disk. That node stays up, and gets a new snapshot after FLUSHALL."""
    follower = bench.cluster.followers()[0]
    bench.occupy(follower, spare_mb=bench.disk_mb // 4 - 8)
    bench.write(bench.disk_mb // 4)
    bench.cluster.wait_for(
        lambda: any("[snapshot_failed]" in node.log_text() for node in bench.cluster.nodes),
        "a refused snapshot",
    )
    bench.ballast.flush_all()
    bench.check_data()
    return "the follower has recovered"


def _leave_free(bench: Bench, nodes: list[NodeProcess], *, spare_mb: int) -> None:
    """Give the nodes disks of 128 MB with this much free, and wait until they have seen it."""
    for node in nodes:
        disk = bench.disks[node]
        disk.fill(spare_bytes=128 * _MB - disk.used_bytes)
        bench.occupy(node, spare_mb=spare_mb)
        bench.cluster.wait_for(partial(_is_at_rest, node), "a sample of the free space")


def _flush_when_accepted(bench: Bench, node: NodeProcess) -> None:
    bench.cluster.wait_for(lambda: ask_standalone(node, ("FLUSHALL",)) == [b"OK"], "FLUSHALL is accepted")
    bench.ballast.stored.clear()
    bench.check_data()


def send_long_values(bench: Bench) -> str:
    """One value would fill all disks. The longest one that is accepted can be deleted again."""
    leader = bench.cluster.wait_for_leader()
    _leave_free(bench, bench.cluster.nodes, spare_mb=44)  # writes resume at 40 MB
    for size_mb in range(28, 0, -7):
        (reply,) = ask_standalone(leader, ("SET", "long", os.urandom(size_mb * _MB)))
        if error_prefix(reply) != "MISCONF":
            break
    assert reply == b"OK", reply
    for node in bench.cluster.nodes:
        bench.wait_for_event(node, "disk_short")
    _flush_when_accepted(bench, leader)
    return f"{size_mb} MB were accepted"


def skip_a_long_value(bench: Bench) -> str:
    """One value would fill the disk of a follower."""
    leader, follower = bench.cluster.wait_for_leader(), bench.cluster.followers()[0]
    _leave_free(bench, [follower], spare_mb=27)
    assert ask_standalone(leader, ("SET", "long", os.urandom(28 * _MB))) == [b"OK"]
    bench.wait_for_event(follower, "writes_refused")
    _flush_when_accepted(bench, leader)
    return "the follower has recovered"


def shrink_a_snapshot(bench: Bench) -> str:
    """A follower that was away has no room for the snapshot, until FLUSHALL makes the state small."""
    cluster = bench.cluster
    leader, follower = cluster.wait_for_leader(), cluster.followers()[0]
    follower.kill()
    bench.write(128)
    bench.occupy(follower, spare_mb=150)
    follower.start()
    bench.wait_for_event(leader, "snapshot_failed")
    bench.ballast.flush_all()
    bench.check_data()
    cluster.wait_for(lambda: not _mb_in(leader, "snapshots/*"), "the leader has removed its snapshots")
    return "the follower has a current snapshot"


def flush_without_room(bench: Bench) -> str:
    """The log can only be dropped after a flush, for which the disk has no room."""
    cluster = bench.cluster
    bench.write(28)
    cluster.wait_for_equal_digests()
    with bench.reading():
        for disk in bench.disks.values():
            disk.fill(spare_bytes=10 * _MB)
        cluster.wait_for(
            lambda: all(_mb_in(node, "log") < 4 for node in cluster.nodes), "the logs are dropped"
        )
    for disk in bench.disks.values():
        disk.free()
    bench.check_data()
    return "the logs were dropped"


def _outdate(bench: Bench) -> tuple[NodeProcess, NodeProcess]:
    """Restart a follower that has room for a snapshot only without its own data. Return the leader and it.

    The third node still has the entries that the follower lacks.
    """
    cluster = bench.cluster
    leader, (follower, third) = cluster.wait_for_leader(), cluster.followers()
    for node in (leader, third):
        bench.disks[node].fill(spare_bytes=2048 * _MB)
    assert third.ask("CONFIG", "SET", "log-tail-bytes", "1gb") == b"OK"
    bench.disks[follower].fill(spare_bytes=1024 * _MB)
    bench.write(150)
    cluster.wait_for_equal_digests()
    assert error_prefix(follower.ask("RAFT", "COMPACT")) == ""
    cluster.wait_for(lambda: _mb_in(follower, "log") < 4, "the follower's log is dropped")
    follower.kill()
    bench.write(40)
    assert error_prefix(leader.ask("RAFT", "COMPACT")) == ""
    bench.disks[follower].fill(spare_bytes=150 * _MB)
    follower.start()
    return leader, follower


def replace_outdated_state(bench: Bench) -> str:
    """A follower has no room for a snapshot beside its own outdated state."""
    _outdate(bench)
    bench.check_data()
    return "the follower has made room"


def crash_without_state(bench: Bench) -> str:
    """The follower and the leader crash after the follower has dropped its data.

    The third node needs the follower's vote. It could then send entries, but must send a snapshot.
    """
    cluster = bench.cluster
    leader, follower = _outdate(bench)
    term = int(leader.raft()["raft_current_term"])
    bench.wait_for_event(follower, "state_dropped")
    leader.kill()
    cluster.wait_for(lambda: _mb_in(follower, "state") < 4, "the follower's data is gone")
    follower.kill()
    follower.start()
    cluster.nodes.remove(leader)
    bench.check_data()
    assert int(follower.raft()["raft_current_term"]) > term
    return "two nodes serve all keys"


def start_on_full_disks(bench: Bench) -> str:
    """Another program fills the disks of a new cluster to the last byte, and all nodes start again."""
    cluster = bench.cluster
    assert ask_standalone(cluster.wait_for_leader(), ("SET", "a", "kept")) == [b"OK"]
    for node in cluster.nodes:
        node.kill()
        bench.occupy(node, spare_mb=0)
    cluster.start_and_wait()
    for node in cluster.nodes:
        assert ask_standalone(node, ("GET", "a")) == [b"kept"]
    return "all nodes serve reads"


def outlast_an_archive(bench: Bench) -> str:
    """The archive fails, and its copier has the nodes keep their logs. The writes would fill each disk."""
    cluster = bench.cluster
    leader = cluster.wait_for_leader()
    archive = cluster.directory / "archive"
    command = [sys.executable, "-m", "raftkv", "backup", str(archive)]

    def is_archived() -> bool:
        fields = leader.fields("RAFT", "INFO")
        return bool(fields) and fields["log_archived_index"] == fields["log_applied_index"]

    with ExitStack() as stack:
        copier = stack.enter_context(
            subprocess.Popen([*command, "--follow", f"--node=127.0.0.1:{leader.port}"])
        )
        stack.callback(copier.kill)
        cluster.wait_for(is_archived, "the first snapshot")
        subprocess.run(["mount", "--bind", "--read-only", archive, archive], check=True)
        log_mb = 0
        for _ in range(bench.disk_mb // 8):
            assert bench.ballast.write(range(8 * _KEYS_PER_MB)), "the archive has filled the disks"
            log_mb = max(log_mb, _mb_in(leader, "log"))
        subprocess.run(["umount", "--lazy", archive], check=True)
        cluster.wait_for(is_archived, "the copier catches up")
    subprocess.run([*command, "--verify"], check=True)
    bench.check_data()
    return f"no write was refused, and the log had at most {log_mb} MB"


CASES: dict[str, Callable[[Bench], str]] = {
    "del": delete_half,
    "flushall": flush_all,
    "flood": flood_with_deletions,
    "outgrown": outgrow_a_follower,
    "values": send_long_values,
    "skipped": skip_a_long_value,
    "snapshot": shrink_a_snapshot,
    "flush": flush_without_room,
    "outdated": replace_outdated_state,
    "crash": crash_without_state,
    "start": start_on_full_disks,
    "archive": outlast_an_archive,
}


def run(options: Options, directory: Path) -> bool:
    """Run each case on a new cluster. Raises AssertionError if one fails."""
    for name in options.selected(CASES):
        for number in range(1, (options.rounds or 1) + 1):
            with ExitStack() as stack:
                bench = Bench(stack, directory / f"{name}-{number}", disk_mb=options.disk_mb)
                say(f"{name}, {options.disk_mb} MB, run {number}: {CASES[name](bench)}")
    return True
