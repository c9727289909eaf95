"""The outcomes of requests that take a while, such as a change of the members."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Succeeded:
    """The request was carried out. `number` is its result: a node's id or a log index."""

    number: int


@dataclass(frozen=True, slots=True)
class Failed:
    """The request was not carried out, and never will be."""

    reason: str
    #: True if the same request may succeed soon.
    is_temporary: bool = False


@dataclass(frozen=True, slots=True)
class Waiting:
    """The request has not begun. It can only begin while the caller continues to poll."""

    reason: str


Outcome = Succeeded | Failed | Waiting
#: A request that was started: returns its outcome, or None while it is in progress.
Operation = Callable[[], Outcome | None]
