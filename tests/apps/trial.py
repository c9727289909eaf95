"""Runs an application at a follower while the leader is killed twice.

The application works in numbered steps. A step that returns is acknowledged, and must take effect exactly
once. A step that raises an allowed error is uncertain, and may take effect once. The standalone port allows
only -UNKNOWN. The cluster port also allows the errors of a lost leader, because its clients use that node.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from redis import exceptions

from tests.integration.cluster import CHECKOUT, Cluster, NodeProcess

KILLS = 2
#: Number of threads that run steps.
CLIENTS = 3
#: Acknowledged steps before, between and after the kills.
_STEPS_MIN = 20
_BACKOFF_SECONDS = 0.05
_LEADER_LOST = (
    exceptions.ConnectionError,
    exceptions.TimeoutError,
    exceptions.ClusterError,
    exceptions.RedisClusterException,
    exceptions.AskError,
    exceptions.TryAgainError,
)

on_both_ports = pytest.mark.parametrize("trial", ["standalone", "cluster"], indirect=True)


class Trial:
    """The node of one application, its processes, and the outcomes of its steps."""

    def __init__(self, cluster: Cluster, *, is_cluster: bool) -> None:
        self.cluster = cluster
        self.is_cluster = is_cluster
        self.node = cluster.nodes[-1]
        self.port = self.node.port if is_cluster else self.node.standalone_port
        self.url = f"redis://127.0.0.1:{self.port}"
        #: Workers append the number of each job that they run.
        self.journal = cluster.directory / "journal"
        self.journal.touch()
        self.acknowledged: list[int] = []
        self.uncertain: dict[int, Exception] = {}
        self._processes: list[subprocess.Popen[str]] = []
        self._error_replies: Counter[str] = Counter()

    def start(self, *command: str, **options: Any) -> subprocess.Popen[str]:
        """Start a program that must run until the end of the test."""
        process = subprocess.Popen(command, cwd=CHECKOUT, text=True, start_new_session=True, **options)
        self._processes.append(process)
        return process

    def start_module(self, command_line: str) -> None:
        """Start `python -m` with these arguments."""
        self.start(sys.executable, "-m", *command_line.split())

    def run(self, step: Callable[[int], object], *, in_flight: int = CLIENTS) -> None:
        """Run steps through all kills. The application has at most `in_flight` writes pending at a time."""
        numbers = itertools.count()
        stop = threading.Event()

        def work() -> None:
            while not stop.is_set():
                number = next(numbers)
                try:
                    step(number)
                    self.acknowledged.append(number)
                except (exceptions.RedisError, exceptions.RedisClusterException) as error:
                    if "UNKNOWN" not in str(error) and not (
                        self.is_cluster and isinstance(error, _LEADER_LOST)
                    ):
                        raise
                    self.uncertain[number] = error
                    time.sleep(_BACKOFF_SECONDS)

        def wait_for_progress() -> None:
            goal = len(self.acknowledged) + _STEPS_MIN

            def is_reached() -> bool:
                for client in clients:
                    if client.done():
                        client.result()
                assert all(each.poll() is None for each in self._processes), "a worker has ended"
                return len(self.acknowledged) >= goal

            self.cluster.wait_for(is_reached, "progress of the application")

        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = [pool.submit(work) for _ in range(CLIENTS)]
            try:
                for _ in range(KILLS):
                    wait_for_progress()
                    leader = self.cluster.wait_for_leader()
                    assert leader is not self.node
                    self._count_errors(leader)
                    leader.kill()
                    self.cluster.wait_for_leader()
                    wait_for_progress()
                    self.cluster.start_and_wait()
            except BaseException:
                print(Counter(map(repr, self.uncertain.values())).most_common(5))
                self.close()  # blocked steps would keep the pool from closing
                self.cluster.close()
                raise
            finally:
                stop.set()
        for client in clients:
            client.result()
        for node in self.cluster.nodes:
            self._count_errors(node)
        print(f"{len(self.acknowledged)} steps, {len(self.uncertain)} uncertain, {dict(self._error_replies)}")
        heard = sum("UNKNOWN" in str(error) for error in self.uncertain.values())
        assert max(heard, self._error_replies["UNKNOWN"]) <= KILLS * in_flight, self._error_replies

    def check_once(self, effects: Iterable[int | str | bytes], *, repeats_max: int = 0) -> None:
        """Compare the numbers of the steps that took effect with the outcomes that the clients saw."""
        counts = Counter(map(int, effects))
        lost = set(self.acknowledged) - counts.keys()
        assert not lost, f"lost: {lost}"
        repeats = counts - Counter([*self.acknowledged, *self.uncertain])
        assert repeats.total() <= repeats_max, f"done too often: {repeats}"

    def jobs_done(self) -> list[int]:
        """Return the numbers in the journal."""
        return [int(line) for line in self.journal.read_text().split()]

    def close(self) -> None:
        """Kill the programs and their children."""
        while self._processes:
            with self._processes.pop() as process, contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

    def _count_errors(self, node: NodeProcess) -> None:
        for name, value in self.cluster.wait_for(lambda: node.fields("INFO"), "INFO").items():
            if name.startswith("errorstat_"):
                self._error_replies[name.removeprefix("errorstat_")] += int(value.removeprefix("count="))
