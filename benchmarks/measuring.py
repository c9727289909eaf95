"""Measures one run of a load on one system, and its cost for each process."""

from __future__ import annotations

import resource
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace

from benchmarks.process_counters import cpu_seconds, written_bytes
from benchmarks.systems.system import System
from benchmarks.workload import FILLED_BY, Disturbed, LoadFailed, Run, Workload

#: Length of the run that determines the number of requests, and the factor between its attempts.
_PROBE_SECONDS = 0.1
_PROBE_GROWTH = 8
#: Maximum payload of a run. raftkv writes it to its log three times on this disk.
_PAYLOAD_BYTES_MAX = 256 << 20
#: Maximum requests of a run that removes elements. Adding half as many more at random makes enough of them.
_POPS_MAX = 20_000
#: Number of attempts if the leader changes during a run.
_TRIES = 4


class Turn:
    """Measures the systems, and remembers how many requests make a run of the wanted length."""

    def __init__(self, *, seconds: float) -> None:
        self._seconds = seconds
        #: Checkouts of raftkv get the same numbers. Otherwise their flushes would fall into different runs.
        self._requests: dict[tuple[type, Workload], int] = {}

    def measure(self, system: System, workload: Workload, *, section: str, round_number: int) -> Run:
        """Wake the system, measure, and pause it again. Repeat disturbed runs.

        Raises LoadFailed.
        """
        for _ in range(_TRIES):
            system.wake()
            try:
                return self._measure(system, workload, section=section, round_number=round_number)
            except Disturbed as disturbed:
                print(f"again: {disturbed}", file=sys.stderr)
            finally:
                system.rest()
        raise LoadFailed(f"changed its leader in each of {_TRIES} tries")

    def _measure(self, system: System, workload: Workload, *, section: str, round_number: int) -> Run:
        system.prepare(workload)
        requests = self._requests.get((type(system), workload))
        if requests is None:
            requests = self._requests[type(system), workload] = self._requests_for(system, workload)
        if filler := FILLED_BY.get(workload.command):
            requests = min(requests, _POPS_MAX)
            system.run(replace(workload, command=filler, pipeline=16), requests=requests * 3 // 2)
        pids = {part: member.pid for part, member in system.members().items()}
        cpu = _Spent(pids, cpu_seconds)
        written = _Spent(pids, written_bytes)
        tool_before = _tool_seconds()
        outcome = system.run(workload, requests=requests)
        tool = _tool_seconds() - tool_before
        changes = workload.changes_count * requests
        return Run(
            section=section,
            system=system.name,
            workload=workload,
            round=round_number,
            requests=requests,
            outcome=outcome,
            tool_busy=tool / (requests / outcome.per_second),
            cpu_seconds=cpu.per(requests / 1e6),
            written_per_change=written.per(changes) if changes else {},
        )

    def _requests_for(self, system: System, workload: Workload) -> int:
        """Run the load with growing length. Return the number of requests for the wanted time."""
        # The pipeline of each connection is filled at least once.
        least = requests = workload.connections * workload.pipeline
        while True:
            per_second = system.run(workload, requests=requests).per_second
            if requests / per_second >= _PROBE_SECONDS:
                break
            requests *= _PROBE_GROWTH
        wanted = min(int(per_second * self._seconds), _PAYLOAD_BYTES_MAX // workload.value_bytes)
        return max(least, wanted)


class _Spent:
    """Returns the increase of a counter of each process."""

    def __init__(self, pids: Mapping[str, int], counter: Callable[[int], float]) -> None:
        self._pids = pids
        self._counter = counter
        self._before = {part: counter(pid) for part, pid in pids.items()}

    def per(self, unit: float) -> dict[str, float]:
        return {part: (self._counter(pid) - self._before[part]) / unit for part, pid in self._pids.items()}


def _tool_seconds() -> float:
    """Return the processor time of all ended children. During a load, only its tool ends."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
