"""Keeps this node's blocked clients in a queue per key, and gives them turns when there is something to pop.

The queues are not replicated. Each node proposes pops for its own clients, so none is proposed for a client
or a node that is gone, and waiting costs no log entries. If nodes compete for an element, the log decides.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from raftkv.commands.data.blocking import BlockingPop
from raftkv.group.group import Group
from raftkv.keyspace.collections import Collection, List, SortedSet
from raftkv.keyspace.listeners import KEY_BYTES

#: Turns that one queue gives before the next queue is served.
_TURNS_MAX: Final = 256

#: Database, key, and the type that the clients wait for.
_Name = tuple[int, bytes, type[Collection]]


@dataclass(slots=True, eq=False)
class _Queue:
    #: In the order of arrival. A client keeps its place until it is answered.
    clients: OrderedDict[BlockedClient, None] = field(default_factory=OrderedDict)
    #: Number of clients that have a turn of this queue.
    turns_count: int = 0


class BlockedClient:
    __slots__ = ("is_asleep", "names", "size_bytes", "turn", "wake")

    def __init__(self, db: int, pop: BlockingPop, wake: Callable[[], None]) -> None:
        self.names: list[_Name] = [(db, key, pop.kind) for key in dict.fromkeys(pop.keys)]
        self.size_bytes = sum(map(len, pop.keys + pop.rest)) + KEY_BYTES * len(pop.keys)
        #: Called when the client gets a turn, which it does only while it `is_asleep`.
        self.wake, self.is_asleep = wake, False
        self.turn: _Queue | None = None


class Queues:
    """The blocked clients of a node."""

    def __init__(self, group: Group, is_overdue: Callable[[], bool]) -> None:
        self._group, self._is_overdue, self._listeners = group, is_overdue, group.machine.listeners
        self._queues: dict[_Name, _Queue] = {}
        #: Queues that may have something to pop.
        self._to_serve: OrderedDict[_Name, None] = OrderedDict()
        self._is_scheduled = False
        #: Ids of the blocked clients of the cluster port, which have to leave when another node leads.
        self.redirectable: set[int] = set()
        self._listeners.of_databases[self._on_databases] = None

    def add(self, client: BlockedClient) -> None:
        self._listeners.size_bytes += client.size_bytes
        for name in client.names:
            if name not in self._queues:
                self._queues[name] = _Queue()
                self._listeners.add(name[0], name[1], self._on_change)
            self._queues[name].clients[client] = None
            self._check(name)

    def end_turn(self, client: BlockedClient) -> None:
        """Look at all keys of a client again: it may have popped from another key than that of its turn."""
        if client.turn is not None:
            client.turn.turns_count -= 1
            client.turn = None
            for name in client.names:
                self._check(name)

    def remove(self, client: BlockedClient) -> None:
        self.end_turn(client)
        self._listeners.size_bytes -= client.size_bytes
        for name in client.names:
            del self._queues[name].clients[client]
            if not self._queues[name].clients:
                del self._queues[name]
                self._to_serve.pop(name, None)
                db, key, _ = name
                if (db, key, List) not in self._queues and (db, key, SortedSet) not in self._queues:
                    self._listeners.remove(db, key, self._on_change)

    def _on_change(self, db: int, key: bytes, was_set: bool) -> None:
        for name in ((db, key, List), (db, key, SortedSet)):
            if was_set and name in self._queues:
                self._check(name)

    def _on_databases(self, was_set: dict[int, bool]) -> None:
        for name in self._queues:
            if was_set.get(name[0]):
                self._check(name)

    def _check(self, name: _Name) -> None:
        self._to_serve[name] = None
        if not self._is_scheduled:
            self._is_scheduled = True
            self._group.when_stored(self._serve)

    def _serve(self) -> None:
        """Wake one client per element, minus the pops in flight."""
        for _ in range(len(self._to_serve)):
            if not self._to_serve:  # clients have left
                break
            name, _ = self._to_serve.popitem(last=False)
            if (queue := self._queues.get(name)) is not None:
                db, key, kind = name
                free_count = kind.available(self._group.machine.begin_read(db), key) - queue.turns_count
                sleeping = (client for client in queue.clients if client.is_asleep)
                for count, client in enumerate(
                    list(islice(sleeping, max(0, min(free_count, _TURNS_MAX)))), 1
                ):
                    if client.is_asleep:  # an earlier client's requests may have unblocked it
                        client.turn = queue
                        queue.turns_count += 1
                        client.wake()
                    if count == _TURNS_MAX or self._is_overdue():
                        self._check(name)
                        break
            if self._is_overdue():
                break
        self._is_scheduled = bool(self._to_serve)
        if self._is_scheduled:
            self._group.when_stored(self._serve)
