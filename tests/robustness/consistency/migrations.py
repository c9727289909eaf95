"""Migrates slots between shards continuously, and injects faults at specific migration steps.

The leaders are polled with RAFT SHARDS. A fault is named after the last step that a migration had reached
when the fault started, and it hits the leader of the source or target shard:

  start        the source has started the migration
  copy         the target has stored a chunk
  release      the source has stopped serving the slots
  last chunk   the target serves them
  finish       the source has received the confirmation, and purges them

Some steps last for only one commit. The relay delays messages between shards to make them observable.
"""

import asyncio
import contextlib
import itertools
import random
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from msgspec import json

from raftkv.server.sharding.commands.shard import ClusterView, ShardState
from raftkv.server.sharding.state.table import Move, slots_text
from tests.support.histories.recorder import Recorder
from tests.support.histories.stage import LocalFaults
from tests.support.hosts.links import Link
from tests.support.hosts.relay import UNNAMED, Relay
from tests.support.processes.cluster import Cluster, NodeProcess
from tests.support.processes.shards import ShardedCluster
from tests.support.wire import AsyncWire, NoAnswer

STEPS = ("start", "copy", "release", "last chunk", "finish")
_SIDES = ("source", "target")
_AIMED_FAULTS = ("kill", "pause", "cut off")
#: These faults hit any shard at any time, once per cycle of targeted faults.
_BLIND_FAULTS = (
    "kill",
    "kill two",
    "kill all",
    "stop",
    "pause cut off",
    "transfer",
    "cut mute",
    "cut deaf",
    "snapshot",
    "wipe",
    "unreachable shard",
)
#: Shard 1 is unreachable until a slot has moved this often between the others.
_UNREACHABLE_MOVES_COUNT = 4

#: Polling intervals while a targeted fault is waiting for its step, and otherwise.
_AIM_SECONDS = 0.01
_LOOK_SECONDS = 0.1
_ASK_SECONDS = 1.0
#: Maximum age of a poll result that is used to target a fault.
_LOOK_AGE_SECONDS_MAX = 0.1
_IDLE_SECONDS = (0.0, 0.8)
#: Probability that the next fault waits until another migration has finished.
_FINISHED_PART = 0.6
#: Timeout for a migration, and for targeting a fault. Quorum is restored soon after every fault.
_STUCK_SECONDS = 180.0
#: A run fails with fewer completed migrations per fault.
_MOVES_PER_FAULT_MIN = 1 / 3


@dataclass(frozen=True, slots=True)
class _Poll:
    """A shard's state as reported by its leader."""

    leader: NodeProcess
    shard: ShardState
    time: float


class Operator:
    """Watches the shards. Whenever one of them is idle, moves some of its slots to another."""

    def __init__(
        self, cluster: ShardedCluster, recorder: Recorder, source: random.Random, slots: Collection[int]
    ) -> None:
        """Only these slots move."""
        self._cluster = cluster
        self._recorder = recorder
        self._source = source
        self._slots = sorted(slots)
        self._looks: dict[int, _Poll] = {}
        #: By source shard: the latest migration, and when it was first seen.
        self._newest: dict[int, tuple[Move, float]] = {}
        self._ended: set[Move] = set()
        #: Migrations that the latest poll of their source first reported as finished.
        self._just_finished: dict[int, Move] = {}
        #: The number of canceled migrations, by reason.
        self.failures = Counter[str]()
        self.is_aiming = False
        #: While this is set, only that slot moves, and never to shard 1.
        self.shuttled_slot: int | None = None
        #: The number of finished migrations of that slot between two other shards.
        self.shuttled_count = 0
        #: Set after each poll.
        self.has_looked = asyncio.Event()

    async def run(self) -> None:
        """Run until canceled."""
        await asyncio.gather(*map(self._operate, self._cluster.shards))

    def steps(self) -> Iterator[tuple[str, Move, list[NodeProcess]]]:
        """Yield the current migrations, each with its step and the leaders of its source and its target."""
        oldest = time.monotonic() - _LOOK_AGE_SECONDS_MAX
        looks = {number: look for number, look in self._looks.items() if look.time > oldest}
        for number, source in looks.items():
            outgoing = source.shard.outgoing
            move = self._just_finished.get(number) if outgoing is None else outgoing.move
            if move is None or (target := looks.get(move.target)) is None:
                continue
            if outgoing is None:
                step = "finish"
            elif outgoing.is_released:
                step = "last chunk" if _has_slot(target.shard, move.slots[0][0]) else "release"
            else:
                step = "copy" if target.shard.incoming == move else "start"
            yield step, move, [source.leader, target.leader]

    def may_move_to(self, number: int, since: float) -> bool:
        """True unless all shards were polled after the time `since`, and none migrates to this shard."""
        looks = [look for look in self._looks.values() if look.time > since]
        targets = [look.shard.outgoing.move.target for look in looks if look.shard.outgoing is not None]
        return len(looks) < len(self._cluster.shards) or number in targets

    def note(self, text: str) -> None:
        """Append a line to `migrations.log`, with the clock of the history and that of the nodes' logs."""
        with (self._cluster.directory / "migrations.log").open("a") as file:
            print(f"{time.monotonic():.3f} {time.strftime('%H:%M:%S', time.gmtime())} {text}", file=file)

    async def _operate(self, shard: Cluster) -> None:
        for node in itertools.cycle(shard.nodes):
            with contextlib.suppress(NoAnswer):
                if not node.is_paused:
                    with contextlib.closing(await AsyncWire.open(node.port)) as wire:
                        while await self._maybe_poll(node, wire):
                            await asyncio.sleep(_AIM_SECONDS if self.is_aiming else _LOOK_SECONDS)
            await asyncio.sleep(_LOOK_SECONDS / 2)

    async def _maybe_poll(self, node: NodeProcess, wire: AsyncWire) -> bool:
        """Poll a node, and start a migration if it is idle. False if not the leader. Raises NoAnswer."""
        reply = await _call(wire, "RAFT", "SHARDS")
        if not isinstance(reply, bytes) or not (state := json.decode(reply, type=ClusterView)).is_leader:
            return False
        shard = state.own
        assert shard is not None, "no shard is removed in these runs"
        now = time.monotonic()
        self._looks[shard.number] = _Poll(node, shard, now)
        self._just_finished.pop(shard.number, None)
        self._count_ended(shard)
        self.has_looked.set()
        if shard.outgoing is not None:
            move = shard.outgoing.move
            newest, seen = self._newest.get(shard.number, (None, now))
            if newest != move:
                self._newest[shard.number] = move, now
                self.note(f"seen: {_text_of(move)}")
            elif now - seen > _STUCK_SECONDS:
                self._recorder.complaints.append(
                    f"this migration is stuck: {_text_of(move)}: {state.blocker}"
                )
        elif shard.number not in self._just_finished:
            await self._begin_move(shard, wire)
        return True

    def _count_ended(self, shard: ShardState) -> None:
        for ended in shard.ended:
            if ended.move not in self._ended:
                self._ended.add(ended.move)
                self.note(f"{ended.failure or 'finished'}: {_text_of(ended.move)}")
                if ended.failure:
                    self.failures[ended.failure] += 1
                else:
                    self._recorder.stats.moves_count += 1
                    self._just_finished[shard.number] = ended.move
                    self.shuttled_count += shard.number != 1 and ended.move.slots[0][0] == self.shuttled_slot

    async def _begin_move(self, shard: ShardState, wire: AsyncWire) -> None:
        is_shuttling = self.shuttled_slot is not None
        movable = [self.shuttled_slot] if is_shuttling else self._slots
        if owned := [slot for slot in movable if _has_slot(shard, slot)]:
            slots = self._source.sample(owned, self._source.randint(1, min(2, len(owned))))
            numbers = range(2 if is_shuttling else 1, len(self._cluster.shards) + 1)
            target = self._source.choice([number for number in numbers if number != shard.number])
            await _call(wire, "RAFT", "SHARD", "MOVE", target, *sorted(slots * 2))


class MigrationFaults(LocalFaults):
    """Runs the `Operator`, and injects one fault at a time into one of the shards."""

    def __init__(
        self,
        cluster: ShardedCluster,
        relay: Relay,
        recorder: Recorder,
        source: random.Random,
        *,
        slots: Sequence[int],
        **options: Any,
    ) -> None:
        """Each text in the option `only` selects the kinds that contain it: "pause", "target at release"."""
        super().__init__(cluster.shard(1), relay, recorder, source, **options)
        self._sharded = cluster
        self._first_slot = slots[0]
        self._operator = Operator(cluster, recorder, random.Random(source.getrandbits(64)), slots)
        #: The name of the active targeted fault.
        self._aimed_kind = ""
        self._kinds["snapshot"] = self._force_snapshot
        self._kinds["unreachable shard"] = self._make_first_shard_unreachable

    @property
    def kinds(self) -> list[str]:
        aimed = itertools.starmap(_kind_of, itertools.product(_AIMED_FAULTS, _SIDES, STEPS))
        kinds = [*aimed, *_BLIND_FAULTS]
        if len(self._sharded.shards) < 3:  # slots must move between two other shards
            kinds.remove("unreachable shard")
        return [kind for kind in kinds if not self._only or any(text in kind for text in self._only)]

    async def run(self, stop: asyncio.Event) -> None:
        assert self.kinds, f"no fault matches {self._only}"
        operating = asyncio.create_task(self._operator.run())
        left: list[str] = []
        try:
            while not stop.is_set() and not operating.done():
                left = left or self._source.sample(self.kinds, len(self.kinds))
                await self._idle(stop)
                await self._recorder.may_send.wait()  # a fault shows nothing while the clients are paused
                if stop.is_set():
                    break
                if left[-1] in _BLIND_FAULTS:
                    self._cluster = self._source.choice(self._sharded.shards)
                    await self._kinds[left.pop()]()
                else:
                    await self._aim(left, stop)
                self.is_complete = self.is_complete or not left
        finally:
            operating.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await operating
        self._report()

    async def _idle(self, stop: asyncio.Event) -> None:
        """Wait for a write, but only sometimes for a migration to finish, so some see several faults."""
        stats = self._recorder.stats
        moves_count = stats.moves_count + (self._source.random() < _FINISHED_PART)
        await self._wait_until(
            lambda: stop.is_set() or (stats.is_recovered and stats.moves_count >= moves_count)
        )
        await asyncio.sleep(self._source.uniform(*_IDLE_SECONDS))

    async def _aim(self, left: list[str], stop: asyncio.Event) -> None:
        """Wait for a migration step that an upcoming fault targets. Inject it and remove it from `left`."""
        operator = self._operator
        deadline = time.monotonic() + _STUCK_SECONDS
        operator.is_aiming = True
        while not stop.is_set():
            assert time.monotonic() < deadline, (
                f"for {_STUCK_SECONDS:g} s, no migration was ready for {left[-3:]}"
            )
            operator.has_looked.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(operator.has_looked.wait(), _ASK_SECONDS)
            for (step, move, leaders), fault in itertools.product(operator.steps(), _AIMED_FAULTS):
                for side, leader in zip(_SIDES, leaders, strict=True):
                    if (kind := _kind_of(fault, side, step)) in left[-3:] and leader.is_running():
                        operator.is_aiming = False
                        left.remove(kind)
                        await self._hit(leader, fault, kind)
                        operator.note(f"that fault has ended; it was aimed at {_text_of(move)}")
                        return

    async def _hit(self, leader: NodeProcess, fault: str, kind: str) -> None:
        self._cluster = self._sharded.shard(leader.shard)
        self._next_victim = leader, "leader"
        self._aimed_kind = kind
        await self._kinds[fault]()
        self._next_victim = None
        self._aimed_kind = ""

    async def _force_snapshot(self) -> None:
        """Kill a follower, and have the leader drop the log that it needs. A copy may then begin again."""
        leader = await asyncio.to_thread(self._cluster.wait_for_leader)
        victim = self._source.choice([node for node in self._cluster.nodes if node is not leader])
        self._begin("snapshot", [victim])
        await asyncio.to_thread(victim.kill)
        for command in ("SNAPSHOT", "COMPACT") * 2:
            await asyncio.sleep(self._some_seconds() / 2)
            with contextlib.suppress(NoAnswer):
                await asyncio.to_thread(leader.ask, "RAFT", command)
        victim.start()
        self._recorder.end_fault()

    async def _make_first_shard_unreachable(self) -> None:
        """Cut the other shards' links to shard 1, while a slot moves back and forth between them.

        Their events for a feed in shard 1 pile up. Those of the slot alternate between their outboxes, so
        only barriers keep them in order, whichever shard delivers first.
        """
        operator = self._operator
        nodes = self._sharded.shard(1).nodes
        operator.shuttled_slot = self._first_slot
        since = time.monotonic()
        await self._wait_for_operator(lambda: not operator.may_move_to(1, since), "no slot moves to shard 1")
        self._begin("unreachable shard", nodes)
        self._relay.cut([Link(UNNAMED, node.node_id) for node in nodes], notifies_sender=True)
        count = operator.shuttled_count + _UNREACHABLE_MOVES_COUNT
        await self._wait_for_operator(
            lambda: operator.shuttled_count >= count, "a slot moves without shard 1"
        )
        self._relay.heal()
        operator.shuttled_slot = None
        self._recorder.end_fault()

    async def _wait_for_operator(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + _STUCK_SECONDS
        while not condition():
            assert time.monotonic() < deadline, f"not within {_STUCK_SECONDS:g} s: {what}"
            await asyncio.sleep(_LOOK_SECONDS)

    def _begin(self, kind: str, victims: Sequence[NodeProcess]) -> None:
        super()._begin(self._aimed_kind or kind, victims)
        self._operator.note(f"{self._aimed_kind or kind}: nodes {[node.node_id for node in victims]}")

    def _all_links(self, victim: NodeProcess) -> list[Link]:
        """Add the other shards' links to no node, the victim, or all nodes.

        As a result, a deposed leader sometimes keeps exchanging chunks, and sometimes its chunks arrive late.
        """
        unreachable = self._source.choice(([], [victim], self._sharded.nodes))
        return [*super()._all_links(victim), *(Link(UNNAMED, node.node_id) for node in unreachable)]

    def _report(self) -> None:
        stats = self._recorder.stats
        failures = self._operator.failures
        stats.ledger_lines.append(f"{stats.moves_count} migrations finished, {failures.total()} canceled")
        stats.ledger_lines += [f"  {count} times: {reason}" for reason, count in failures.items()]
        installed_count = sum(node.log_text().count("installed snapshot") for node in self._sharded.nodes)
        stats.ledger_lines.append(f"{installed_count} snapshots were installed")
        if self.is_complete and stats.moves_count < _MOVES_PER_FAULT_MIN * stats.faults.total():
            self._recorder.complaints.append(f"only {stats.moves_count} migrations have finished")


async def _call(wire: AsyncWire, *words: str | int) -> Any:
    wire.send([words])
    return await wire.receive(asyncio.get_running_loop().time() + _ASK_SECONDS)


def _has_slot(shard: ShardState, slot: int) -> bool:
    return any(first <= slot < end for first, end in shard.slots)


def _kind_of(fault: str, side: str, step: str) -> str:
    return f"{fault} {side} at {step}"


def _text_of(move: Move) -> str:
    return f"slots {slots_text(move.slots)} from shard {move.source} to {move.target}, epoch {move.epoch}"
