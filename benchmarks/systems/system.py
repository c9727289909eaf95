"""The interface of measured systems."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from benchmarks.load import Client
from benchmarks.workload import Workload
from tests.support.wire import NoAnswer, Wire


class Member(Protocol):
    """A process of a system."""

    #: The port for clients.
    port: int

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


class System(Protocol):
    """Three processes with the same data."""

    name: str
    #: True if the others continue without the process that accepts writes.
    takes_over: bool

    @property
    def client(self) -> Client:
        """The protocol of its clients."""

    def start(self) -> None:
        """Start all processes, and wait until they serve."""

    def prove_durable(self) -> str:
        """Return the settings that guarantee a sync before each reply. Raises NotDurable."""

    def members(self) -> list[Member]:
        """Return the leader, then the other processes."""

    def check(self, workload: Workload) -> None:
        """Raise Unsupported if the system has no counterpart of the workload."""

    def wait_until_whole(self) -> None:
        """Wait until all processes serve."""

    def close(self) -> None:
        """Stop all processes."""


def resp_writer(port: int) -> Callable[[], bool]:
    """`Member.writer` for the Redis protocol."""
    wire = Wire(port)

    def write() -> bool:
        try:
            return bool(wire.call("SET", "alone", "1") == b"OK")
        except NoAnswer:
            return False

    return write
