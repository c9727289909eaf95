"""Starts the systems, checks that they are durable, and measures them in turns."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from rich.console import Console

from benchmarks import durability, plan, slow_sync
from benchmarks.loaded_keys import measure_keys
from benchmarks.measuring import Turn
from benchmarks.plan import Delay, Pace
from benchmarks.results import Results
from benchmarks.systems.system import Environment, System
from benchmarks.takeover import takeover_seconds
from benchmarks.workload import LoadFailed, Unsupported, Workload

#: Creates a system in a new directory.
Factory = Callable[[Path, Environment], System]

#: The reason why etcd is not measured with delayed syncs.
_OWN_SYSCALLS = {
    "etcd": "is a Go program: it does not sync through the C library, so its syncs can't be delayed"
}


class Session:
    """Measures the sections and adds them to `results`."""

    def __init__(
        self, factories: Sequence[Factory], directory: Path, *, pace: Pace, results: Results, console: Console
    ) -> None:
        """`directory` is for all data."""
        self._factories = factories
        self._directory = directory
        self._pace = pace
        self._results = results
        self._console = console
        self._starts = 0
        self._turn = Turn(seconds=pace.seconds)
        #: Loads that have failed once. They are not measured again.
        self._failed: set[tuple[str, Workload]] = set()

    def measure_loads(self, sections: dict[str, list[Workload]], *, with_takeovers: bool) -> None:
        """Measure sections of loads, and the duration of a failover. Raises NotDurable.

        Each round starts all systems anew: a Python process can be 10 % slower than another one with the same
        code, and more runs after the same start don't change that.
        """
        rounds = {section: plan.rounds_of(section, self._pace) for section in sections}
        for round_number in range(1, max(rounds.values(), default=0) + 1):
            with self._running(Environment()) as systems:
                for section, workloads in sections.items():
                    if round_number <= rounds[section]:
                        self._take_turns(systems, workloads, section=section, round_number=round_number)
        if with_takeovers:
            with self._running(Environment()) as systems:
                for system in systems:
                    self._measure_takeovers(system)

    def measure_delays(self) -> None:
        """Measure with delayed links, then with delayed syncs. Raises NotDurable."""
        for delay in plan.delays(self._pace):
            try:
                environment = self._delayed(delay)
            except Unsupported as reason:
                self._results.left_out.append(str(reason))
                continue
            without = _OWN_SYSCALLS if delay.kind == "fsync" else {}
            with self._running(environment, without=without) as systems:
                self._take_turns(systems, plan.delayed_loads(delay), section="delays", round_number=1)

    def measure_keys(self) -> None:
        """Measure the cost of many keys, on newly started systems. Raises NotDurable."""
        with self._running(Environment()) as systems:
            for system in systems:
                self._say(f"keys: {system.name} gets {self._pace.keys_loaded:,} keys")
                system.wake()
                self._results.keys.append(measure_keys(system, self._pace.keys_loaded))
                system.rest()

    @contextmanager
    def _running(
        self, environment: Environment, without: dict[str, str] | None = None
    ) -> Iterator[list[System]]:
        """Start the systems except for some, check that each is durable, and pause them.

        Stop them at the end.
        """
        self._starts += 1
        systems: list[System] = []
        try:
            for number, factory in enumerate(self._factories):
                directory = self._directory / f"{self._starts}-{number}"
                system = factory(directory, environment)
                if reason := (without or {}).get(system.name):
                    self._results.left_out.append(f"{system.name} {reason}")
                    continue
                systems.append(system)
                self._say(f"start of {system.name}")
                system.start()
                proof = durability.prove(system, self._directory)
                self._results.durability.setdefault(system.name, proof)
                system.rest()
            yield systems
        finally:
            for system in systems:
                system.close()

    def _take_turns(
        self, systems: Sequence[System], workloads: Sequence[Workload], *, section: str, round_number: int
    ) -> None:
        """Measure each load once on each system in turn. The first system changes from round to round."""
        first = round_number % len(systems)
        for workload in workloads:
            for system in (*systems[first:], *systems[:first]):
                if (system.name, workload) in self._failed:
                    continue
                try:
                    system.check(workload)
                    run = self._turn.measure(system, workload, section=section, round_number=round_number)
                except (Unsupported, LoadFailed) as reason:
                    self._failed.add((system.name, workload))
                    self._results.left_out.append(f"{workload}: {system.name} {reason}")
                    self._say(self._results.left_out[-1])
                    continue
                self._results.runs.append(run)
                rate = f"{run.outcome.per_second:10,.0f} /s"
                self._say(f"{section}, round {round_number}: {workload!s:30} {system.name:8} {rate}")

    def _measure_takeovers(self, system: System) -> None:
        self._say(f"failover: {system.name}")
        found: list[float] = []
        if system.takes_over:
            system.wake()
            found = takeover_seconds(system, times=self._pace.takeovers)
            system.rest()
        self._results.takeovers[system.name] = found

    def _delayed(self, delay: Delay) -> Environment:
        if delay.kind == "link":
            return Environment(link_ms=delay.milliseconds)
        return Environment(variables=slow_sync.environment(self._directory, delay_ms=delay.milliseconds))

    def _say(self, line: str) -> None:
        self._console.print(line, highlight=False)
