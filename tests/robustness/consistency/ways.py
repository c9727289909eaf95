"""The links between nodes, which faults can cut and restore.

`relay` implements this for processes on one machine.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Protocol


@dataclass(frozen=True, slots=True)
class Way:
    """A directed link from one node to another."""

    sender: int
    to: int


def both_ways(one: int, other: int) -> tuple[Way, Way]:
    """Return both directions between two nodes."""
    return Way(one, other), Way(other, one)


class Network(Protocol):
    """Transfers the messages between nodes."""

    def cut(self, ways: Iterable[Way], *, notifies_sender: bool) -> None:
        """Cut these links, either silently or so that the senders get an error."""

    def heal(self) -> None:
        """Restore all links."""
