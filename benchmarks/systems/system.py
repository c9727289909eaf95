"""The interface of measured systems.

A system knows how to start, the ports of its clients, and the tool for its loads. While one system is
measured, the others are paused with SIGSTOP, so that their timers use no processor time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from benchmarks.workload import Outcome, Workload


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """Injected delays of a system."""

    #: Milliseconds of delay in each direction between two processes, or None for direct links.
    link_ms: float | None = None
    #: Additional environment variables of each process.
    variables: Mapping[str, str] = field(default_factory=dict)


class Member(Protocol):
    """A process of a system."""

    @property
    def pid(self) -> int:
        """The id of the running process."""

    def kill(self) -> None:
        """Send SIGKILL without waiting for the end."""

    def start(self) -> None:
        """Start the process with its old directory, after it has ended. Return before it serves."""

    def writer(self) -> Callable[[], bool]:
        """Open a connection. Return a function that tries a write on it and returns if it was acknowledged.

        After a broken connection it always returns False. Raises NoAnswer.
        """

    def serves(self, key: str, value: str) -> bool:
        """True if the process returns this value of the key. Does not raise if it is down."""


class System(Protocol):
    """Three processes with the same data."""

    name: str
    #: True if the others continue without the process that accepts writes.
    takes_over: bool

    def start(self) -> None:
        """Start all processes, and wait until they serve."""

    def prove_durable(self) -> str:
        """Return the settings that guarantee a sync before each reply. Raises NotDurable."""

    def members(self) -> dict[str, Member]:
        """Return each process by its role: first the one that accepts writes, then the others."""

    def check(self, workload: Workload) -> None:
        """Raise Unsupported if the system has no counterpart of the load."""

    def prepare(self, workload: Workload) -> None:
        """Write the data for a load of reads. Raises Disturbed."""

    def run(self, workload: Workload, *, requests: int) -> Outcome:
        """Run the load once. Raises Disturbed, LoadFailed."""

    def load_keys(self, count: int, value: str) -> None:
        """Set this number of keys (`key_name`) to the value, as fast as possible."""

    def wait_until_whole(self) -> None:
        """Wait until all processes serve."""

    def rest(self) -> None:
        """Pause all processes."""

    def wake(self) -> None:
        """Continue all processes, and wait until they serve."""

    def close(self) -> None:
        """Stop all processes."""


def key_name(number: int) -> str:
    """Return the name of a loaded key, which has KEY_BYTES bytes."""
    return f"key:{number:012d}"
