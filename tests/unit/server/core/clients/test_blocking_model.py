"""Searches a model of blocking pops for a client that sleeps beside an element, or that gets two.

Clients wait at their own node. A node proposes pops when its own state has elements, and the log decides.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass

import pytest

_SEEDS = range(300)
_LOOK_AGAIN = "after a turn, look at all keys of the client"
_ONE_TURN = "a client has one turn at a time"
_SLEEPS, _TWO = "a client sleeps beside an element", "a client got two elements"


@dataclass(slots=True)
class _ListEntry:
    """A push if it has elements, or else a pop from the first key that has one. Each letter is a key."""

    keys: str
    elements_count: int = 0
    #: None for a pop that does not block.
    client: int | None = None


class _BlockingNode:
    def __init__(self, without: str) -> None:
        self.without = without
        self.applied_count = 0
        self.lengths = {"a": 0, "b": 0}
        #: Client -> its keys, in the order of arrival.
        self.waiting: dict[int, str] = {}
        #: Client -> the key in which its pending pop reserves an element.
        self.turns: dict[int, str] = {}
        self.proposed = deque[_ListEntry]()
        #: The blocked clients of all nodes for which an element was popped.
        self.served: list[int] = []

    def look(self, keys: str) -> None:
        for key in keys:
            free_count = self.lengths[key] - list(self.turns.values()).count(key)
            for client, wanted in self.waiting.items():
                if (
                    free_count > 0
                    and key in wanted
                    and (client not in self.turns or self.without == _ONE_TURN)
                ):
                    free_count -= 1
                    self.turns[client] = key
                    self.proposed.append(_ListEntry(wanted, client=client))

    def apply(self, entry: _ListEntry) -> None:
        self.applied_count += 1
        if entry.elements_count:
            self.lengths[entry.keys] += entry.elements_count
            self.look(entry.keys)
            return
        if changed := next((key for key in entry.keys if self.lengths[key]), ""):
            self.lengths[changed] -= 1
        if entry.client is not None:
            if changed:
                self.served.append(entry.client)
                self.waiting.pop(entry.client, None)
            if self.turns.pop(entry.client, None) and self.without != _LOOK_AGAIN:
                changed = entry.keys
        self.look(changed)


def _failure(seed: int, without: str = "") -> str | None:
    source, log = random.Random(seed), list[_ListEntry]()
    nodes = [_BlockingNode(without) for _ in range(3)]
    for step, action in enumerate(
        source.choices(("block", "push", "pop", "send", "apply"), (5, 3, 1, 5, 6), k=30)
    ):
        node = source.choice(nodes)
        if action == "block":
            node.waiting[step] = source.choice(("a", "b", "ab", "ba"))
            node.look(node.waiting[step])
        elif action in ("push", "pop"):
            log.append(
                _ListEntry(source.choice("ab"), source.choice((1, 1, 2, 4)) if action == "push" else 0)
            )
        elif action == "send" and node.proposed:
            log.append(node.proposed.popleft())
        elif action == "apply" and node.applied_count < len(log):
            node.apply(log[node.applied_count])
    while busy := [node for node in nodes if node.proposed or node.applied_count < len(log)]:
        assert len(log) < 10_000, f"seed {seed}: the nodes never stop proposing"
        for node in busy:
            log += node.proposed
            node.proposed.clear()
            for entry in log[node.applied_count :]:
                node.apply(entry)
    if len(set(nodes[0].served)) < len(nodes[0].served):
        return _TWO
    is_asleep = any(node.lengths[key] for node in nodes for keys in node.waiting.values() for key in keys)
    return _SLEEPS if is_asleep else None


def test_blocked_client_gets_one_element_if_there_is_one() -> None:
    assert {seed: failure for seed in _SEEDS if (failure := _failure(seed))} == {}


@pytest.mark.parametrize(("rule", "failure"), [(_LOOK_AGAIN, _SLEEPS), (_ONE_TURN, _TWO)])
def test_each_rule_of_blocking_is_needed(rule: str, failure: str) -> None:
    assert any(_failure(seed, without=rule) == failure for seed in _SEEDS)
