"""Searches a model of WATCH for a transaction that runs although its client has read another value.

The client watches a key of database 0 at a node that lags, and reads the key at any node. The model has one
key in each of two places. SWAPDB exchanges the places of the databases, and FLUSHALL resets them.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

#: The first seed has a rare history, which a longer search has found.
_SEEDS = (3692, *range(1000))
_RULES = (
    "a write breaks the watch",
    "SWAPDB breaks the watch",
    "FLUSHALL breaks the watch if it moves the database",
    "EXEC waits until its node has caught up",
    "the entry of EXEC compares the version",
)
_WRITE, _SWAP, _FLUSH, _CATCH_UP, _GUARD = _RULES


@dataclass(slots=True)
class _ModelState:
    """The data after a log entry, and what the entry did. The index also serves as the log time."""

    index: int = 0
    #: The place of database 0.
    place: int = 0
    #: Place -> version and expiry time of its key.
    rows: dict[int, tuple[int, int]] = field(default_factory=dict)
    written: set[int] = field(default_factory=set)
    deleted: set[int] = field(default_factory=set)
    has_moved: bool = False

    @property
    def version(self) -> int:
        """The index of the entry that wrote the watched key, or 0 if the key is absent or expired."""
        version, expiry = self.rows.get(self.place, (0, 0))
        return version if expiry > self.index else 0

    @property
    def value(self) -> tuple[int, int] | None:
        return (self.place, self.version) if self.version else None


def _after_entry(old: _ModelState, source: random.Random, without: str) -> _ModelState:
    new = _ModelState(old.index + 1, old.place, dict(old.rows))
    for command in source.choices(("SET", "DEL", "SWAPDB", "FLUSHALL", "expire"), (3, 1, 2, 2, 1), k=2):
        place, gone = source.randrange(2), set[int]()
        match command:
            case "SET":
                new.rows[place] = (new.index, new.index + source.choice((1, 2, 100)))
                new.written.add(place)
            case "DEL":
                gone = {place} & new.rows.keys()
            case "expire":
                gone = {each for each, (_, expiry) in new.rows.items() if expiry <= new.index}
            case "SWAPDB":
                new.has_moved |= without != _SWAP
                new.place = 1 - new.place
            case "FLUSHALL":
                new.has_moved |= without != _FLUSH and new.place != 0
                new.place, gone = 0, {0, 1}
        new.deleted |= gone
        new.rows = {each: row for each, row in new.rows.items() if each not in gone}
    return new


def _outcome(seed: int, without: str = "") -> str:
    source, log = random.Random(seed), [_ModelState()]

    def append_some() -> list[_ModelState]:
        first = len(log)
        for _ in range(source.randrange(3)):
            log.append(_after_entry(log[-1], source, without))
        return log[first:]

    append_some()
    watched = log[-1]
    read = append_some()  # the client reads each of these states, at any node
    applied = read[: source.randint(0, len(read))] if without == _CATCH_UP else read
    for state in applied:
        # Deleting a key that was absent or expired at WATCH is no change.
        is_touched = watched.place in state.written or (watched.version and watched.place in state.deleted)
        if state.has_moved or (is_touched and without != _WRITE):
            return "aborted"
    append_some()  # other entries get ahead of EXEC, for example while the leader changes
    if without != _GUARD and (log[-1].place, log[-1].version) != (watched.place, watched.version):
        return "aborted"
    return "done" if all(state.value == log[-1].value for state in (watched, *read)) else "stale"


def test_exec_runs_only_on_the_value_that_its_client_has_read() -> None:
    assert {_outcome(seed) for seed in _SEEDS} == {"done", "aborted"}


@pytest.mark.parametrize("rule", _RULES)
def test_each_rule_of_watch_is_needed(rule: str) -> None:
    assert any(_outcome(seed, without=rule) == "stale" for seed in _SEEDS)
