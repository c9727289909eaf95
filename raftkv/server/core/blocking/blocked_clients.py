"""The entry point for blocking: one record per client in BLPOP, WAIT or a similar command.

A command blocks its client for the duration of a `with` statement, and sleeps until it is worth trying again:

    with blocking.block(session, timeout_ms, trigger, task.resume) as client:
        while not client.has_ended:
            await blocking.sleep(client)
            ...

The *trigger* says what wakes the client. A timeout or `unblock` also wakes it, and ends its wait. A
disconnect closes the command's coroutine, so every registration ends in one place, at the end of `block`.
RAFT WATCH calls `enter` and `leave` itself, because it blocks thousands of clients for each event.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import Literal

from raftkv.engine.group.group import Group
from raftkv.engine.group.ticker import NEVER_NS, NOW_NS
from raftkv.server.core.blocking.queues import KeyQueues, Waiter, Wanted
from raftkv.server.core.blocking.shared_reads import SharedReads
from raftkv.server.core.blocking.turns import ConsumerReporter, StandIns
from raftkv.server.core.executor.executor import Executor
from raftkv.server.core.keyspace.slots import slot_of
from raftkv.server.core.resp.replies import Error
from raftkv.server.core.scheduling.scheduler import Scheduler
from raftkv.server.core.session.session import Session


@dataclass(frozen=True, slots=True)
class Replicated:
    """A trigger that fires when `replicas_count` replicas have stored the log up to `index`."""

    replicas_count: int
    index: int


@dataclass(slots=True)
class Keys:
    """A trigger that fires when one of the `wanted` keys has data, and it is the client's turn."""

    wanted: list[tuple[bytes, Wanted]]
    #: The request's other arguments, for memory accounting.
    rest: list[bytes]
    #: False for XREAD, which takes nothing from other clients.
    is_write: bool
    #: Called when a timeout or `unblock` ends the wait, even if a pop is in flight.
    on_end: Callable[[], None]

    @property
    def slot(self) -> int:
        return slot_of(self.wanted[0][0])


#: "tick" fires on every tick, and "demand" only when `BlockedClients.check` is called. "feed" is for
#: RAFT WATCH, which wakes its clients itself.
Trigger = Literal["tick", "demand", "feed"] | Replicated | Keys


class BlockedClient:
    """The record of one blocked client. Only `BlockedClients` changes it."""

    __slots__ = ("deadline_ns", "error", "has_ended", "session", "trigger", "waiter")

    def __init__(self, session: Session, trigger: Trigger, deadline_ns: int, waiter: Waiter) -> None:
        self.session = session
        self.trigger: Trigger = trigger
        #: When the command times out, by the monotonic clock. NEVER_NS if it has no timeout.
        self.deadline_ns = deadline_ns
        #: Suspends and wakes the command. It is in a key's queue only if the trigger is `Keys`.
        self.waiter = waiter
        #: True after the timeout or `unblock`, which may give an error. The client stays in its queues until
        #: its command returns, because a pop may be in flight.
        self.has_ended = False
        self.error: Error | None = None


class BlockedClients:
    """The blocked clients of a node, with their timeouts and triggers.

    To scale to thousands of clients, a client in WAIT is rechecked only once enough replicas have its write.
    """

    def __init__(
        self,
        group: Group,
        executor: Executor,
        scheduler: Scheduler,
        may_pop: Callable[[], bool],
        bytes_max: int,
    ) -> None:
        """See `ConsumerReporter` for `may_pop` and `bytes_max`."""
        self._clock = group.clock
        self._core = group.core
        group.add_iteration_listener(self._check_replicas)
        self.queues = KeyQueues(group, executor, scheduler.is_overdue)
        self.shared_reads = SharedReads(executor)
        self.reporter = ConsumerReporter(group, self.queues, may_pop=may_pop, bytes_max=bytes_max)
        self.stand_ins = StandIns(group, self.queues)
        #: True during a shutdown or before a removal, when blocking commands must not consume anything.
        self.is_closed = False
        #: Number of blocked clients whose wait has not ended.
        self.count = 0
        #: The records by client id. The following fields index those whose wait has not ended.
        self._clients: dict[int, BlockedClient] = {}
        #: The clients with the trigger "tick".
        self._polled: set[int] = set()
        #: The cluster clients that must be redirected when another node becomes the leader.
        self._redirectable: set[int] = set()
        #: By number of replicas: the log index that each client needs them to reach.
        self._needs: defaultdict[int, dict[int, int]] = defaultdict(dict)
        #: A heap of (deadline, client). It also has deadlines of waits that have ended.
        self._deadlines: list[tuple[int, int]] = []
        #: The replicas' last log indexes at the last check, highest first.
        self._reached: list[int] = []

    @contextmanager
    def block(
        self, session: Session, timeout_ms: int, trigger: Trigger, wake: Callable[[], None]
    ) -> Iterator[BlockedClient]:
        """Register a blocked client until the `with` statement ends. `wake` must resume its `sleep`.

        The wait ends after `timeout_ms` (0: never).
        """
        client = self.enter(session, timeout_ms, trigger, wake)
        try:
            yield client
        finally:
            self.leave(client)

    def enter(
        self, session: Session, timeout_ms: int, trigger: Trigger, wake: Callable[[], None]
    ) -> BlockedClient:
        """Register a blocked client as `block` does. The caller must call `leave` in a `finally` clause."""
        client_id = session.client_id
        now_ns = self._clock.now_ns()
        deadline_ns = NEVER_NS
        if timeout_ms:
            deadline_ns = now_ns + timeout_ms * 1_000_000
            if len(self._deadlines) > 2 * len(self._clients):
                self._deadlines = sorted([(each.deadline_ns, key) for key, each in self._clients.items()])
            heappush(self._deadlines, (deadline_ns, client_id))
        if isinstance(trigger, Keys):
            waiter = Waiter(session.db, trigger.wanted, trigger.rest, wake, now_ns)
            self.queues.add(waiter)
            if not session.is_standalone and (trigger.is_write or not session.is_readonly):
                self._redirectable.add(client_id)
        else:
            waiter = Waiter(session.db, [], [], wake, now_ns)
            if isinstance(trigger, Replicated):
                self._needs[trigger.replicas_count][client_id] = trigger.index
            elif trigger == "tick":
                self._polled.add(client_id)
        client = BlockedClient(session, trigger, deadline_ns, waiter)
        self._clients[client_id] = client
        self.count += 1
        return client

    def leave(self, client: BlockedClient) -> None:
        client_id = client.session.client_id
        if isinstance(client.trigger, Keys):
            self.queues.remove(client.waiter)
            self.reporter.on_leave(client_id)
        if not client.has_ended:
            self._end_wait(client)
        del self._clients[client_id]

    def _end_wait(self, client: BlockedClient) -> None:
        client_id = client.session.client_id
        client.has_ended = True
        self.count -= 1
        self._polled.discard(client_id)
        self._redirectable.discard(client_id)
        if isinstance(client.trigger, Replicated):
            count = client.trigger.replicas_count
            del self._needs[count][client_id]
            if not self._needs[count]:
                del self._needs[count]

    async def sleep(self, client: BlockedClient) -> None:
        """Suspend the client's command until its trigger fires, or its wait ends."""
        if isinstance(client.trigger, Keys) and client.trigger.is_write:
            self.reporter.on_sleep(client.session.client_id, client.waiter)
        await client.waiter.sleep()

    def end_attempt(self, client: BlockedClient) -> None:
        """Offer the element for which `client` was woken to others, because it stays blocked."""
        self.queues.end_attempt(client.waiter)

    def is_blocked_on_keys(self, client_id: int) -> bool:
        """True if the client waits for data, as in BLPOP or RAFT WATCH, or is finishing its last attempt."""
        client = self._clients.get(client_id)
        return client is not None and (isinstance(client.trigger, Keys) or client.trigger == "feed")

    def set_closed(self, is_closed: bool) -> None:
        """Stop or resume handing out elements to blocking consumers. A node stops before it leaves."""
        self.is_closed = is_closed

    # -- ending a wait ----------------------------------------------------------------------

    def unblock(self, client_id: int, error: Error | None = None) -> bool:
        """End a client's wait as its timeout would, or with an error. Return False if it was not waiting."""
        client = self._clients.get(client_id)
        if client is None or client.has_ended:
            return False
        self._end_wait(client)
        client.error = error
        if isinstance(client.trigger, Keys):
            client.trigger.on_end()
        if client.waiter.is_asleep:
            client.waiter.wake()
        return True

    def unblock_refused(self, refusal_of: Callable[[Session, int], Error | None]) -> None:
        """Unblock each client for whose session and hash slot `refusal_of` returns an error."""
        for client in list(self._clients.values()):
            if isinstance(client.trigger, Keys) and (
                error := refusal_of(client.session, client.trigger.slot)
            ):
                self.unblock(client.session.client_id, error)

    @property
    def has_redirectable(self) -> bool:
        return bool(self._redirectable)

    def unblock_redirectable(self, error: Error) -> None:
        """Unblock the cluster clients that may wait only at the leader."""
        for client_id in list(self._redirectable):
            self.unblock(client_id, error)

    # -- triggers and timeouts --------------------------------------------------------------

    @property
    def tick_due_ns(self) -> int:
        """The monotonic time at which `on_tick` must next run, to wake a client or to end its wait."""
        if self._polled:
            return NOW_NS
        deadline_ns = self._deadlines[0][0] if self.count and self._deadlines else NEVER_NS
        return min(deadline_ns, self.queues.tick_due_ns)

    def on_tick(self, now_ns: int) -> None:
        """Wake the blocked clients whose conditions may now hold, and unblock any that timed out."""
        if self.count:
            self.check([*self._polled, *self._reached_now()])
            while self._deadlines and self._deadlines[0][0] <= now_ns:
                _, client_id = heappop(self._deadlines)
                if client_id in self._clients and self._clients[client_id].deadline_ns <= now_ns:
                    self.unblock(client_id)
        else:
            self._reached = sorted(self._core.match_indexes, reverse=True)
        self.queues.on_tick()

    def check(self, client_ids: list[int]) -> None:
        """Wake each of these clients to test its condition, unless it waits for keys or its wait ended."""
        for client_id in client_ids:
            client = self._clients.get(client_id)
            if client is not None and not (client.has_ended or isinstance(client.trigger, Keys)):
                client.waiter.wake()

    def _check_replicas(self) -> None:
        """Wake the clients blocked in WAIT whose last write has now reached enough replicas."""
        if self._needs:
            self.check(self._reached_now())

    def _reached_now(self) -> list[int]:
        """Return the ids of the clients in WAIT whose write has reached enough replicas since the last call.

        If the number of replicas has changed, return all clients that wait for replicas.
        """
        before = self._reached
        reached = sorted(self._core.match_indexes, reverse=True)
        self._reached = reached
        if len(reached) != len(before):  # the leader or the number of replicas changed
            return [client_id for needs in self._needs.values() for client_id in needs]
        return [
            client_id
            for count, index in enumerate(reached, 1)
            if index != before[count - 1]
            for client_id, needed_index in self._needs.get(count, {}).items()
            if needed_index <= index
        ]
