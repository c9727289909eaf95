"""Runs the engine inside the user's event loop: what `Replica` and `ByteReplica` have in common."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import shutil
import tempfile
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final, Self, TypeVar

from raftkv.engine.config.settings import RuntimeSettings
from raftkv.engine.credentials import Secrets
from raftkv.engine.engine import Engine, Resources
from raftkv.engine.environment import Environment
from raftkv.engine.group.pending import NoSpace
from raftkv.engine.group.ticker import NEVER_NS
from raftkv.engine.node import Application, Node
from raftkv.engine.status import Failed, Operation, Succeeded, Waiting, suffrage_of
from raftkv.engine.storage.directory import REPLICA_DIRECTORIES
from raftkv.engine.storage.errors import DataDirInUse, DataDirRefused, RestartNeeded
from raftkv.engine.storage.log.backends import PLUGGABLE, OpenLog, open_log
from raftkv.engine.transport.memory_network import MemoryNetwork
from raftkv.engine.transport.network import Network
from raftkv.raft.types import NOBODY, ProposalDropped, ProtocolError
from raftkv.replica import recovery
from raftkv.replica.errors import (
    NO_SPACE_TEXT,
    RESULT,
    NotDone,
    OutcomeUnknown,
    Refusal,
    Stopped,
    error_reply,
    result_in,
)
from raftkv.replica.machines import ByteMachine, RowMachine
from raftkv.replica.rpc import CHANGE, RpcClient, RpcServer, WaitForCapacity
from raftkv.replica.settings import ReplicaConfig, address_of, make_config, members_of, network_of

log = logging.getLogger(__name__)

_NOT_TAKEN_TEXT = "the leader has changed, or is overloaded"
_FORKED_TEXT = "a started replica can't be used after a fork; start it in the child, or use a Client there"
CORRUPT_TEXT = "this replica is damaged or was removed, and it waits for a snapshot"

#: Events that a slow reader of `events` may have left. Older ones are dropped.
_EVENTS_MAX: Final = 1000
#: Time after which `lead` starts its work again.
_RETRY_SECONDS: Final = 1.0
#: What marks a directory as that of a Redis node, of a Replica or of a ByteReplica.
_OWNERS: Final = ("IDENTITY", *REPLICA_DIRECTORIES)

_Result = TypeVar("_Result")
_Event = TypeVar("_Event")


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """A member. `suffrage` is "voter", "learner", "staged" (about to vote) or "outgoing" (about to leave)."""

    id: int
    address: str
    suffrage: str


@dataclass(frozen=True, slots=True)
class LeaderChanged:
    """An event: the leader or the term has changed. `leader` is None while this replica knows none."""

    #: None while this replica knows no leader.
    leader: int | None
    term: int


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """An event: a change of the members was committed."""

    members: tuple[MemberInfo, ...]


class ClusterMember(ABC):
    """What `Replica` and `ByteReplica` share. Calls raise Stopped while the replica does not run.

    `async with` returns as soon as the replica listens, without waiting for the others. It raises ValueError
    for invalid arguments, and Stopped if the replica cannot start. At its end, a leader transfers leadership.
    An object runs only once.

    `add`, `promote`, `remove`, `transfer_leadership` and `reset_clock` work at any replica. They raise
    Refusal if the change is impossible, NotDone if it had no effect, and OutcomeUnknown if it has begun but
    did not complete within `request_timeout_ms`.
    """

    #: The name of its folder in the directory. It also keeps members of other kinds out of the cluster.
    _KIND: ClassVar[str]
    #: Set once the replica takes part in its cluster.
    _engine: Engine

    def __init__(
        self,
        directory: str | Path | None,
        *,
        address: str = "",
        members: Sequence[str] = (),
        listen: str = "",
        storage: str | OpenLog = "",
        network: str | Network = "",
        **settings: Any,
    ) -> None:
        if directory is None and address and storage != "memory":
            raise ValueError("a replica needs a directory; only storage='memory' works without one")
        if directory is not None and storage == "memory":
            raise ValueError("storage='memory' takes no directory, because nothing outlasts the process")
        if not address and (members or listen):
            raise ValueError("a replica in a cluster needs its own address")
        storage = storage or ("memory" if directory is None else "rocksdb")
        if isinstance(storage, str) and storage not in ("rocksdb", *PLUGGABLE):
            raise ValueError(f"storage: {storage!r} must be 'rocksdb', 'sqlite', 'memory' or a function")
        # Without an address it is a cluster of one, which nobody can reach.
        self._network = network_of(network or "tcp") if address else MemoryNetwork()
        self._storage = storage
        self._environment = Environment(network=self._network, open_log=partial(open_log, storage))
        self._directory = None if directory is None else Path(directory).absolute()
        address = address or "localhost:1"
        bind, port = address_of(listen or address, "listen" if listen else "address")
        self._config = make_config(
            settings,
            bind=bind,
            peer_port=port,
            address=address_of(address),
            members=members_of(members or [address]),
        )
        self._pid = os.getpid()
        self._task: asyncio.Task[None] | None = None
        self._is_started = False
        #: Why calls are refused. None while the replica runs.
        self._end: str | None = "the replica has not started; use `async with`"
        self._cause: BaseException | None = None
        #: The callers of `_propose`, by sequence number, and of `_until`.
        self._writes: dict[int, asyncio.Future[bytes]] = {}
        self._seqs = itertools.count()
        self._waits: dict[asyncio.Future[bool], Callable[[], object]] = {}
        #: The queues of `events`, and the newest events of each kind.
        self._listeners: dict[int, deque[object]] = {}
        self._last_events: tuple[object, ...] = ()

    @abstractmethod
    def _make_machine(self, resources: Resources) -> RowMachine | ByteMachine: ...

    # -- start and end ----------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        """Return once the replica listens. Raises Stopped, or ValueError for wrong arguments."""
        if os.getpid() != self._pid:
            if self._task is not None:
                raise Stopped(_FORKED_TEXT)
            # A preloading server forks this object for each new worker, and their nonces must differ.
            self._environment.random.seed()
            self._pid = os.getpid()
        if self._task is not None:
            raise RuntimeError("a replica runs only once; make a new one")
        if self._directory is not None and self._environment.durability_warning:
            log.warning("%s", self._environment.durability_warning)
        self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()
        self._end = None
        self._ended = asyncio.Event()
        self._is_listening = asyncio.Event()
        self._task = asyncio.create_task(self._run())
        try:
            await self._is_listening.wait()
            if isinstance(self._cause, ValueError):
                raise self._cause
            self._check()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        """Hand leadership over, and close everything. Raises Stopped if the directory was just replaced."""
        assert self._task is not None, "the replica was not started"
        if os.getpid() != self._pid:
            return
        was_running = self._end is None
        try:
            if self._is_started and was_running:
                await self._node.prepare_to_stop()
        finally:
            self._stop("the replica has stopped")
            await asyncio.shield(self._task)
        if was_running and isinstance(self._cause, DataDirRefused):
            raise Stopped(str(self._cause)) from self._cause

    async def _run(self) -> None:
        """Run the engine until the replica stops. Start it again whenever it has found its data damaged."""
        try:
            while self._end is None:
                self._ended.clear()
                await self._run_engine()
        except Exception as error:  # noqa: BLE001 - closing a failed disk fails again
            self._fail(error)

    async def _run_engine(self) -> None:
        async with AsyncExitStack() as stack:
            starting = asyncio.create_task(self._start(stack))
            try:
                await self._ended.wait()
            finally:
                if os.getpid() != self._pid:
                    # A forked child must not close the parent's files and sockets. The attribute is never
                    # read: it keeps the garbage collector from closing them.
                    self._inherited = stack.pop_all()
            starting.cancel()
            await asyncio.wait([starting])
        await asyncio.sleep(0)  # handle the last failures of this engine's threads before the next one starts

    async def _start(self, stack: AsyncExitStack) -> None:
        try:
            if (directory := self._directory) is None:
                # A TemporaryDirectory would be deleted when a forked child exits.
                stack.callback(shutil.rmtree, directory := Path(tempfile.mkdtemp(prefix="raftkv-")))
            self._config = self._config_in(directory)
            self._secrets = Secrets(self._config, purpose=self._KIND)
            application = Application(
                make_engine=self._make_engine,
                on_failure=lambda error: self._loop.call_soon_threadsafe(self._fail, error),
                on_waiting=lambda _reason: self._is_listening.set(),
                on_tick=self._on_tick,
                tick_due_ns=self._tick_due_ns,
            )
            self._node = Node(self._config, self._secrets, self._environment, application)
            await stack.enter_async_context(self._node)
            await self._node.start()
            self._is_listening.set()
        except Exception as error:  # noqa: BLE001 - the callers get it as the cause of Stopped
            self._fail(error)

    def _config_in(self, directory: Path) -> ReplicaConfig:
        """Return the settings with this replica's subfolder as `data_dir`. Raises Stopped."""
        if any((directory / name).exists() for name in _OWNERS if name != self._KIND):
            raise Stopped(f"{directory} has the data of another kind of replica, or of a Redis node")
        return replace(self._config, data_dir=str(directory / self._KIND))

    def _make_engine(self, settings: RuntimeSettings, resources: Resources) -> Engine:
        machine = self._make_machine(resources)
        self._engine = Engine(settings, resources, machine, lambda _group: machine)
        resources.links.accept_callers(lambda: RpcServer(self._config.command_bytes_max, self._serve))
        self._is_started = True
        if unlisted := self._engine.address_book.unlisted_voters():
            log.warning(
                "add %s to members: if all listed replicas lose their data, they form a second cluster",
                ", ".join(each.address for each in unlisted),
            )
        return self._engine

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, RestartNeeded) and self._directory is not None:  # a log in memory would be lost
            self._start_again(error)
            return
        reason = str(error) or type(error).__name__
        if isinstance(error, DataDirInUse):
            reason += "; only one process can run a replica, so use a Client in the other workers of a server"
        if self._is_listening.is_set():  # otherwise `async with` raises it
            log.critical("the replica stops: %s", reason, exc_info=None if type(error) is Stopped else error)
        if self._end is None or isinstance(error, DataDirRefused):
            self._cause = self._cause or error
        self._stop(reason)

    def _start_again(self, corruption: RestartNeeded) -> None:
        """End the engine, so that `_run` starts one that repairs the data. Waits go on with that one."""
        if self._ended.is_set():
            return
        log.error("the replica starts again: %s", corruption)
        if self._is_started:
            self._node.loop.is_running = False
        self._is_started = False
        for future in self._writes.values():
            _resolve(future, error_reply(OutcomeUnknown(f"the replica starts again: {corruption}")))
        self._writes.clear()
        self._ended.set()

    @property
    def _has_state(self) -> bool:
        """True if the engine runs, and its state is neither damaged nor quarantined."""
        return self._is_started and self._engine.group.applier.is_state_readable

    def _stop(self, reason: str) -> None:
        """Refuse all calls from now on, including those that wait."""
        self._end = self._end or reason
        if self._is_started:
            self._node.loop.is_running = False
        futures: list[asyncio.Future[Any]] = [*self._writes.values(), *self._waits]
        for future in futures:
            if not future.done():
                future.set_exception(self._stopped())
        self._writes.clear()
        self._ended.set()
        self._is_listening.set()

    def _stopped(self) -> Stopped:
        error = Stopped(self._end)
        error.__cause__ = self._cause
        return error

    def _check_running(self) -> None:
        """Raise Stopped unless the replica runs in this process. Any thread may call this."""
        if self._end is not None:
            raise self._stopped()
        if os.getpid() != self._pid:
            raise Stopped(_FORKED_TEXT)

    def _check(self) -> None:
        """Raise an exception unless the replica runs, in this process and on this event loop. End a rest."""
        self._check_running()
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError("the replica runs on another event loop; use Blocking, or a Client")
        if self._is_started:
            self._engine.group.ticker.on_input()
            if self._end is not None:  # by that tick
                raise self._stopped()

    def _tick_due_ns(self) -> int:
        return NEVER_NS

    def _on_tick(self) -> None:
        if self._listeners:
            self._publish_events()
        for future, is_done in self._waits.items():
            if not future.done() and is_done():
                future.set_result(True)

    async def _until(self, is_done: Callable[[], object], seconds: float | None = None) -> bool:
        """Wait for a condition, which each tick checks. Return False after `seconds`. Raises Stopped."""
        self._check()
        if self._is_started and is_done():
            return True
        return await self._wait(self._loop.create_future(), is_done, seconds)

    async def _wait(
        self, future: asyncio.Future[bool], is_done: Callable[[], object], seconds: float | None
    ) -> bool:
        self._waits[future] = is_done
        timer = None if seconds is None else self._loop.call_later(seconds, _resolve, future, False)
        try:
            return await future
        finally:
            del self._waits[future]
            if timer is not None:
                timer.cancel()

    async def ready(self) -> None:
        """Wait until the cluster has a leader and this replica has caught up, however long that takes.

        A replica that is listed in its `members` also waits until it is a voter. So in a rolling replacement,
        the next replica may be stopped once this call returns.
        """
        await self._until(self._is_ready)

    def _is_ready(self) -> bool:
        group = self._engine.group
        membership = group.core.committed_membership
        # A joint configuration still needs a quorum of the old voters, which include the replaced one.
        is_voter = self.id in membership.voters and not membership.is_joint
        return group.is_current and (is_voter or self._config.listed is None)

    async def serve_forever(self) -> None:
        """Wait until this call is cancelled. Raises Stopped if the replica fails."""
        await self._sleep(None)

    async def _sleep(self, seconds: float | None) -> None:
        """Raises Stopped."""
        await self._until(lambda: False, seconds)

    async def _wait_for_leader(self, wait_ms: int | None = None) -> None:
        seconds = (wait_ms or self._config.leader_wait_ms) / 1000
        if not await self._until(lambda: self._engine.group.is_current, seconds):
            is_behind = self._is_started and self._engine.group.leader_id != NOBODY
            raise NotDone("this replica has not caught up yet" if is_behind else "no leader is known")
        self._check()
        if not self._has_state:
            raise NotDone(CORRUPT_TEXT)

    # -- writes and reads -------------------------------------------------------------------

    async def _propose(self, words: list[bytes]) -> bytes:
        """Submit a command, and return its reply."""
        self._check()
        if not (self._is_started and self._engine.group.is_current):
            await self._wait_for_leader()
        seq = next(self._seqs)
        size_bytes = sum(map(len, words)) + 32
        if size_bytes > self._config.command_bytes_max:
            raise ValueError(f"the call has {size_bytes} bytes, which exceeds command_bytes_max")
        try:
            self._engine.group.writes.submit(self, seq, 0, [words], size_bytes)
        except NoSpace:
            raise NotDone(NO_SPACE_TEXT) from None
        except ProposalDropped:
            raise NotDone(_NOT_TAKEN_TEXT) from None
        self._writes[seq] = self._loop.create_future()
        return await self._writes[seq]

    # This field and the next three methods make this a `WriteSink`.

    #: For the engine: all calls of a replica count as one client, so they keep their order.
    client_id = 0

    def resolve(self, first_seq: int, replies: Sequence[Any]) -> None:
        """For the engine: pass the replies of consecutive writes to the callers of `_propose`."""
        for seq, reply in enumerate(replies, first_seq):
            _resolve(self._writes.pop(seq), reply)

    def reject(self, first_seq: int, commands: list[list[bytes]]) -> None:
        """For the engine: these commands will never run, so their callers get NotDone."""
        self.resolve(first_seq, [error_reply(NotDone(_NOT_TAKEN_TEXT))] * len(commands))

    def time_out(self, first_seq: int, commands: list[list[bytes]]) -> None:
        """For the engine: these commands may still be committed, so their callers get OutcomeUnknown."""
        unknown = OutcomeUnknown("the command was proposed, but no majority confirmed it in time")
        self.resolve(first_seq, [error_reply(unknown)] * len(commands))

    async def _catch_up(self) -> None:
        """Return once this replica has stored all that was acknowledged anywhere before the call."""
        self._check()
        if not (self._is_started and self._engine.group.is_current):
            await self._wait_for_leader()
        group = self._engine.group
        if group.is_caught_up and group.has_lease(group.clock.now_ns()):
            await asyncio.sleep(0)  # a loop of reads must not starve the replica
            self._check()
            return
        future = self._loop.create_future()
        group.reads.when_caught_up(lambda: _resolve(future, True))
        group.wake()
        if not await self._wait(future, lambda: False, self._config.request_timeout_ms / 1000):
            raise NotDone("no majority confirmed the read in time")
        self._check()

    # -- the leader -------------------------------------------------------------------------

    @property
    def id(self) -> int | None:
        """This replica's id, or None before it is a member. Initial members are numbered by address."""
        return self._engine.settings.config.node_id if self._is_started else None

    @property
    def leader(self) -> int | None:
        """The id of the leader, or None if this replica knows none."""
        return (self._engine.group.leader_id or None) if self._is_started and self._end is None else None

    @property
    def is_leader(self) -> bool:
        """True if this replica considers itself the leader. Any thread may ask.

        A partitioned leader takes a moment to notice, so use `lead` and its fencing token for exclusive work.
        """
        return (leader := self.leader) is not None and leader == self.id and os.getpid() == self._pid

    @property
    def members(self) -> tuple[MemberInfo, ...]:
        """The committed members, as far as this replica knows."""
        if not self._is_started:
            return ()
        membership = self._engine.group.core.committed_membership
        return tuple(
            MemberInfo(each.node_id, each.peer_address, suffrage_of(membership, each.node_id).value)
            for each in self._engine.address_book.members
            if each.node_id in membership.member_ids
        )

    @property
    def _serving_term(self) -> int | None:
        """The current term if this replica serves as the leader, else None."""
        core = self._engine.group.core
        return core.current_term if self._is_started and core.is_serving else None

    async def lead(self, work: Callable[[int], Awaitable[_Result]]) -> _Result:
        """Run `work(term)` whenever this replica leads, and cancel it when leadership ends.

        Return its result. After NotDone or OutcomeUnknown it starts again a second later. Other exceptions
        reach the caller. A former leader may work a moment longer than it leads, so pass the term to other
        systems as a fencing token.
        """
        while True:
            await self._until(lambda: self._engine.group.is_serving)
            if (term := self._serving_term) is None:
                continue
            task = asyncio.ensure_future(work(term))
            task.add_done_callback(lambda _task: self._engine.group.ticker.on_input())
            try:
                await self._until(lambda: task.done() or self._serving_term != term)  # noqa: B023 - awaited here
            finally:
                has_returned = task.done()
                task.cancel()
                await asyncio.wait([task])
                failure = None if task.cancelled() else task.exception()
            if isinstance(failure, NotDone | OutcomeUnknown):
                log.warning("the leader's work starts again: %s", failure)
                await self._sleep(_RETRY_SECONDS)
            elif has_returned or failure is not None:
                return task.result()

    async def events(self, *kinds: type[_Event]) -> AsyncIterator[_Event]:
        """Yield the current `LeaderChanged` and `MembersChanged`, then each change.

        `kinds` selects among these classes. A reader that falls 1000 events behind loses the oldest.
        """
        await self._until(lambda: True)
        self._publish_events()
        queue: deque[Any] = deque(self._last_events, maxlen=_EVENTS_MAX)
        self._listeners[id(queue)] = queue
        try:
            while await self._until(lambda: queue):
                event = queue.popleft()
                if not kinds or isinstance(event, kinds):
                    yield event
        finally:
            del self._listeners[id(queue)]

    def _publish_events(self) -> None:
        now = LeaderChanged(self.leader, self._engine.group.core.current_term), MembersChanged(self.members)
        for queue in self._listeners.values():
            queue.extend([event for event in now if event not in self._last_events])
        self._last_events = now

    # -- disaster recovery ------------------------------------------------------------------

    async def backup(self, file: str | Path) -> None:
        """Write a snapshot with every command that was acknowledged before the call. Any replica can do so.

        Commands continue meanwhile. The new file is synced and verified, and then replaces `file` atomically.

        Raises:
            NotDone: There is no quorum, or this replica's disk is full or failing.
            OSError: The file can't be written.
        """
        await self._catch_up()
        if not self._has_state:
            raise NotDone(CORRUPT_TEXT)
        await recovery.back_up(self._node, Path(file), self._KIND)

    def restore(self, file: str | Path) -> None:
        """Fill this replica's empty directory from a `backup`. Call it before `async with`; it blocks.

        Restore the same file on all `members`. They form a new cluster, whose addresses, size and `storage`
        may differ from the old one's. An interrupted restore can be repeated.

        Raises:
            ValueError: The file is corrupt or from another kind of replica, or `members` lacks this replica.
            Stopped: The directory is not empty, or can't be written.
            OSError: The file can't be read or copied.
        """
        recovery.restore(self._offline_config(), self._storage, Path(file), self._KIND)

    def force_new_cluster(self) -> None:
        """Make this replica the only voter of a new cluster. The last resort after a loss of quorum.

        Acknowledged commands that only the other replicas had are lost. Call it once, on one replica, before
        `async with`; it blocks. See docs/library/recovery.md. Raises Stopped if the directory is in use,
        empty or corrupt.
        """
        recovery.recover(self._offline_config(), self._storage)

    def _offline_config(self) -> ReplicaConfig:
        if self._directory is None:
            raise ValueError("only a replica with a directory can be restored or recovered")
        return self._config_in(self._directory)

    # -- changes of the members, at any replica ---------------------------------------------

    async def add(self, address: str, *, learner: bool = False, replaces: int = NOBODY) -> int:
        """Make the replica at `HOST:PORT` a voter once it has caught up. Return its id.

        It must be empty, removed, a learner, or a member that has moved there. With `learner`, it gets no
        vote. `replaces` is the id of a voter that is removed when the new one gets its vote.
        """
        host, port = address_of(address)
        return await self._change(
            b"add", host.encode(), *(b"%d" % each for each in (port, replaces, learner))
        )

    async def remove(self, member: int) -> None:
        """Remove the member with this id. It keeps its files, and serves nothing until it is added again."""
        await self._wait_for_leader()
        if member == self.leader:
            await self.transfer_leadership()
            await self._until(lambda: self.leader != member, self._config.request_timeout_ms / 1000)
            # The new leader refuses until the remaining voters have answered it.
            await self._sleep(self._config.election_timeout_ms / 1000)
        await self._change(b"remove", b"%d" % member)

    async def promote(self, member: int) -> None:
        """Make the learner with this id a voter. It must have caught up."""
        await self._change(b"promote", b"%d" % member)

    async def transfer_leadership(self, to: int = NOBODY) -> int:
        """Make the voter `to` the leader, by default the most up-to-date other one. Return its id.

        A voter that has just started cannot take over yet, which raises NotDone or OutcomeUnknown.
        """
        return await self._change(b"transfer", b"%d" % to)

    async def reset_clock(self) -> float:
        """Set the cluster's time back to the clocks of a majority. Return by how many seconds.

        Call it once after clocks that were ahead have been corrected. Expired entries stay deleted.
        """
        return await self._change(b"reset-clock") / 1000

    async def _change(self, *words: bytes) -> int:
        """Raises Refusal if the change is impossible."""
        await self._wait_for_leader()
        leader = self._engine.address_book.member(self.leader or NOBODY)
        if self._engine.group.is_leader or leader is None:
            return int(result_in(await self._serve_change(*words)))
        address = leader.peer_host, leader.peer_port
        connection = await RpcClient.open(
            address, self._secrets, self._network, self._config.command_bytes_max
        )
        try:
            return int(result_in(await connection.request([CHANGE, *words])))
        finally:
            connection.abort()

    async def _serve(self, words: list[bytes], _wait_for_capacity: WaitForCapacity) -> bytes:
        """Return the reply to a request of another process. Raises ReplicaError, ProtocolError."""
        if words[:1] != [CHANGE]:
            raise ProtocolError("an unknown request")
        return await self._serve_change(*words[1:])

    async def _serve_change(self, *words: bytes) -> bytes:
        self._check()
        if not (self._is_started and self._engine.group.is_leader):
            raise NotDone("the leader has changed")
        operation = self._begin_change(words)
        engine = self._engine
        outcome = None

        def is_decided() -> bool:
            nonlocal outcome
            if self._engine is not engine:
                return True
            engine.group.ticker.on_input()  # an operation needs regular ticks
            outcome = operation()
            return isinstance(outcome, Succeeded | Failed)

        await self._until(is_decided, self._config.request_timeout_ms / 1000)
        match outcome:
            case Succeeded(number):
                return b"%b%d" % (RESULT, number)
            case Failed(reason, is_temporary=False):
                raise Refusal(reason)
            case Failed(reason) | Waiting(reason):
                raise NotDone(reason)
        raise OutcomeUnknown("the change has begun, but did not complete in time")

    def _begin_change(self, words: Sequence[bytes]) -> Operation:
        engine = self._engine
        member_ids = engine.group.core.membership.member_ids
        with suppress(ValueError):
            match words:
                case [b"add", host, port, replaces, learner]:
                    return engine.add_member(
                        host.decode(), int(port), replaces=int(replaces), is_learner=learner == b"1"
                    )
                case [b"reset-clock"]:
                    return engine.reset_clock()
                case [b"transfer", member]:
                    return engine.transfer_leadership(int(member))
                case [b"remove" | b"promote", member] if int(member) not in member_ids:
                    raise Refusal(f"replica {int(member)} is not a member")
                case [b"remove", member]:
                    return engine.remove_member(int(member))
                case [b"promote", member]:
                    return engine.promote_member(int(member))
        raise ProtocolError("an unknown change")


def _resolve(future: asyncio.Future[_Result], result: _Result) -> None:
    if not future.done():
        future.set_result(result)
