"""Starts the systems, checks that they are durable, and measures them in turns."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks import bulk, durability, jobs, load
from benchmarks.process_counters import cpu_seconds, wait_until_calm
from benchmarks.results import Gap, Results, Run
from benchmarks.systems.system import System
from benchmarks.takeover import takeover_seconds
from benchmarks.workload import OPERATIONS, Keys, LoadFailed, Unsupported, Workload

#: Creates a system in a directory. The number is the size of raftkv's cache, or None for the default.
#: Raises Unsupported if the system is not installed.
Factory = Callable[[Path, int | None], System]

#: Number of attempts if the leader changes during a run.
_TRIES = 3
_ROUNDS_PER_START = 3


@dataclass(frozen=True, slots=True)
class _Started:
    system: System
    #: The `Operation.data` that the system has got.
    filled: set[object] = field(default_factory=set)


class Session:
    """Measures workloads and failovers, and adds them to `results`."""

    def __init__(self, directory: Path, results: Results, *, keys: Keys, rounds: int, seconds: float) -> None:
        """`directory` is for all data. `seconds` is the length of a run."""
        self._directory = directory
        self._results = results
        self._keys = keys
        self._rounds = range(1, rounds + 1)
        self._seconds = seconds

    def measure_workloads(self, factories: Mapping[str, Factory], workloads: Sequence[Workload]) -> None:
        """Measure each workload on each system in each round. Raises NotDurable.

        All systems start anew after a few rounds: a Python process can be 10 % slower than another one with
        the same code, and more runs after the same start don't change that. Data that exceeds the cache takes
        too long to load for that, so its rounds share one start.
        """
        if usual := [workload for workload in workloads if not workload.has_small_cache]:
            for first in range(0, len(self._rounds), _ROUNDS_PER_START):
                with self._running(factories, usual) as started:
                    for round_number in self._rounds[first : first + _ROUNDS_PER_START]:
                        self._take_turns(started, usual, round_number)
        if uncached := [workload for workload in workloads if workload.has_small_cache]:
            with self._running(factories, uncached, self._keys.small_cache_bytes) as started:
                for round_number in self._rounds:
                    self._take_turns(started, uncached, round_number)

    def measure_takeovers(self, factories: Mapping[str, Factory], *, times: int) -> None:
        """Measure failovers of the systems that have them. Raises NotDurable."""
        with self._running(factories, []) as started:
            for system in (each.system for each in started if each.system.takes_over):
                print(f"failover: {system.name}", flush=True)
                self._results.takeovers[system.name] = takeover_seconds(system, times=times)

    @contextmanager
    def _running(
        self, factories: Mapping[str, Factory], workloads: Sequence[Workload], cache_bytes: int | None = None
    ) -> Iterator[list[_Started]]:
        """Start the systems that are installed, and check that each is durable. Remove them at the end."""
        started: list[_Started] = []
        with ExitStack() as stack:
            for name, factory in factories.items():
                directory = tempfile.TemporaryDirectory(dir=self._directory, ignore_cleanup_errors=True)
                try:
                    system = factory(Path(stack.enter_context(directory)), cache_bytes)
                except Unsupported as reason:
                    print(f"{name} is left out: {reason}", flush=True)
                    for workload in workloads:
                        self._note_gap(name, workload, str(reason))
                    continue
                stack.callback(system.close)
                system.start()
                self._results.durability[name] = durability.prove(system, self._directory)
                started.append(_Started(system))
            yield started

    def _take_turns(self, started: list[_Started], workloads: Sequence[Workload], round_number: int) -> None:
        """Measure each workload once on each system. The order of the systems alternates between rounds."""
        for workload in workloads:
            for each in started if round_number % 2 else reversed(started):
                name = each.system.name
                try:
                    each.system.check(workload)
                    run = self._measure(each, workload, round_number)
                except Unsupported as reason:
                    self._note_gap(name, workload, str(reason))
                    continue
                except LoadFailed as failure:
                    reason_text = f"{name} failed in round {round_number} of {workload.title}: {failure}"
                    self._note_gap(name, workload, reason_text)
                    print(reason_text, flush=True)
                    continue
                self._results.runs.append(run)
                figures = f"{run.outcome.per_second:9,.0f} per second, {run.leader_us:7,.1f} µs at the leader"
                print(f"round {round_number}: {workload.title:32} {name:16} {figures}", flush=True)

    def _measure(self, started: _Started, workload: Workload, round_number: int) -> Run:
        """Create the missing keys, and measure until a run ends with the leader that it began with."""
        system = started.system
        pids = [member.pid for member in system.members()]
        for data in dict.fromkeys(OPERATIONS[name].data for name in workload.mix):
            if data is not None and data not in started.filled:
                system.client.fill(system.members()[0].port, data(self._keys))
                started.filled.add(data)
                wait_until_calm(pids)
        for _ in range(_TRIES):
            leader_pid = system.members()[0].pid
            try:
                run = self._run(system, workload, round_number)
            finally:
                wait_until_calm(pids)  # the next system gets the whole machine
            if system.members()[0].pid == leader_pid:
                return run
        raise LoadFailed(f"the leader changed in each of {_TRIES} tries")

    def _run(self, system: System, workload: Workload, round_number: int) -> Run:
        leader, follower, _ = system.members()
        port = follower.port if workload.is_at_follower else leader.port
        if workload.library:
            warm_up = jobs.warmed_up(workload.library, port, seconds=self._seconds)
        elif workload.has_bulk_load:
            warm_up = bulk.prepared(system.client, port, workload, self._keys)
        else:
            warm_up = load.warmed_up(system.client, port, workload, self._keys, seconds=self._seconds)
        with warm_up as clients:
            began = time.perf_counter()
            leader_before = cpu_seconds(leader.pid)
            clients_before = clients.cpu_seconds()
            outcome = clients.run()
            clients_seconds = clients.cpu_seconds() - clients_before
            leader_seconds = cpu_seconds(leader.pid) - leader_before
            seconds = time.perf_counter() - began
        return Run(
            system=system.name,
            workload=workload.name,
            round=round_number,
            outcome=outcome,
            leader_us=leader_seconds * 1e6 / outcome.count,
            client_cores=clients_seconds / seconds,
        )

    def _note_gap(self, system: str, workload: Workload, reason: str) -> None:
        self._results.gaps.append(Gap(system=system, workload=workload.name, reason=reason))
