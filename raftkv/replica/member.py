"""The base class of `Replica` and `ByteReplica`, which runs the engine on the user's event loop."""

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
from pathlib import Path
from typing import Any, ClassVar, Final, Self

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
from raftkv.engine.storage.files import file_exists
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
    is_interrupt,
    result_in,
)
from raftkv.replica.machines import ByteMachine, RowMachine
from raftkv.replica.rpc import CHANGE, RpcClient, RpcServer, WaitForCapacity
from raftkv.replica.settings import (
    ReplicaConfig,
    address_of,
    make_config,
    members_of,
    network_of,
    path_argument,
)

log = logging.getLogger(__name__)

_DROPPED_TEXT = "the leader has changed or is overloaded"
_FORKED_TEXT = "cannot use a started replica after a fork; start it in the child process, or use a Client"
CORRUPT_TEXT = "this replica is corrupt or was removed, and is waiting for a snapshot"

#: Maximum number of events buffered for each consumer of `events`. Older events are dropped.
_EVENTS_MAX: Final = 1000
#: Delay before `lead` restarts work that failed with a transient error.
_RETRY_SECONDS: Final = 1.0
#: The names that identify a data directory as belonging to a Redis node, a Replica or a ByteReplica.
_OWNERS: Final = ("IDENTITY", *REPLICA_DIRECTORIES)


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """A cluster member.

    `suffrage` is "voter", "learner", "staged" (about to become a voter) or "outgoing" (being removed).
    """

    id: int
    address: str
    suffrage: str


@dataclass(frozen=True, slots=True)
class LeaderChanged:
    """Event for a leader or term change. `leader` is None if there is no known leader."""

    leader: int | None
    term: int


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """Event for a committed membership change."""

    members: tuple[MemberInfo, ...]


class _PendingWrites:
    """The `WriteSink` through which the engine reports the outcomes of a replica's writes."""

    #: The engine treats all calls on a replica as one client, which preserves their order.
    client_id = 0

    def __init__(self) -> None:
        #: By sequence number.
        self._futures: dict[int, asyncio.Future[bytes]] = {}

    def add(self, seq: int) -> asyncio.Future[bytes]:
        """Return a future for the reply to the write with sequence number `seq`."""
        self._futures[seq] = asyncio.get_running_loop().create_future()
        return self._futures[seq]

    def take_all(self) -> list[asyncio.Future[bytes]]:
        """Remove and return the futures of all pending writes."""
        return [self._futures.pop(seq) for seq in list(self._futures)]

    def resolve(self, first_seq: int, replies: Sequence[Any]) -> None:
        """Deliver `replies` to the callers of the pending writes with sequence numbers `first_seq` and up."""
        for seq, reply in enumerate(replies, first_seq):
            _resolve(self._futures.pop(seq), reply)

    def reject(self, first_seq: int, commands: list[list[bytes]]) -> None:
        """Fail dropped `commands` with NotDone. `first_seq` is the sequence number of the first one."""
        self.resolve(first_seq, [error_reply(NotDone(_DROPPED_TEXT))] * len(commands))

    def time_out(self, first_seq: int, commands: list[list[bytes]]) -> None:
        """Fail timed-out `commands` with OutcomeUnknown. `first_seq` is the sequence number of the first."""
        unknown = OutcomeUnknown("timed out waiting for a quorum to commit the command")
        self.resolve(first_seq, [error_reply(unknown)] * len(commands))


class ClusterMember(ABC):
    """The lifecycle, leadership and membership API shared by `Replica` and `ByteReplica`.

    Entering `async with` starts the replica and returns as soon as it is listening, without waiting for its
    peers. It raises ValueError for invalid arguments, and Stopped if startup fails. On exit, a leader
    transfers leadership before it stops. A replica object cannot be restarted, and its methods raise Stopped
    when it is not running.

    You can call `add`, `promote`, `remove`, `transfer_leadership` and `reset_clock` on any replica. They
    raise Refusal if the change is not possible, NotDone if it had no effect, and OutcomeUnknown if it started
    but did not complete within `request_timeout_ms`.
    """

    #: The name of the data subdirectory. Also prevents other kinds of replicas from joining the cluster.
    _KIND: ClassVar[str]
    #: Set once the replica has bootstrapped or joined a cluster.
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
            raise ValueError("a directory is required unless storage='memory'")
        if directory is not None and storage == "memory":
            raise ValueError("storage='memory' is not persistent and cannot be combined with a directory")
        if not address and (members or listen):
            raise ValueError("address is required if members or listen is set")
        storage = storage or ("memory" if directory is None else "rocksdb")
        if isinstance(storage, str) and storage not in ("rocksdb", *PLUGGABLE):
            raise ValueError(f"storage: {storage!r} must be 'rocksdb', 'sqlite', 'memory' or a function")
        # Without an address, this is a single-node cluster with no network access.
        self._network = network_of(network or "tcp") if address else MemoryNetwork()
        self._storage = storage
        self._environment = Environment(
            network=self._network, open_log=lambda path, is_new, _config: open_log(storage, path, is_new)
        )
        self._directory = None if directory is None else path_argument(directory, "directory").absolute()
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
        #: The reason why calls are rejected. None while the replica is running.
        self._stop_reason: str | None = "the replica has not started; use `async with`"
        self._cause: BaseException | None = None
        self._writes = _PendingWrites()
        self._seqs = itertools.count()
        #: Pending `_until` calls with their conditions.
        self._waits: dict[asyncio.Future[bool], Callable[[], object]] = {}
        #: One queue per consumer of `events`, and the latest event of each kind.
        self._listeners: dict[int, deque[object]] = {}
        self._last_events: tuple[object, ...] = ()

    @abstractmethod
    def _make_machine(self, resources: Resources) -> RowMachine | ByteMachine: ...

    # -- startup and shutdown ---------------------------------------------------------------

    async def __aenter__(self) -> Self:
        """Start the replica and wait until it is listening. Raises Stopped if startup fails."""
        if os.getpid() != self._pid:
            if self._task is not None:
                raise Stopped(_FORKED_TEXT)
            # A preloading server forks this object for each new worker, and their nonces must differ.
            self._environment.random.seed()
            self._pid = os.getpid()
        if self._task is not None:
            raise RuntimeError("a replica can be started only once; create a new one")
        if self._directory is not None and self._environment.durability_warning:
            log.warning("%s", self._environment.durability_warning)
        self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()
        self._stop_reason = None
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
        """Transfer leadership if this replica is the leader, and shut down.

        Raises Stopped if shutdown finds that the data directory was replaced while the replica was running.
        """
        assert self._task is not None, "the replica was not started"
        if os.getpid() != self._pid:
            return
        was_running = self._stop_reason is None
        try:
            if self._is_started and was_running:
                await self._node.prepare_to_stop()
        finally:
            self._stop("the replica has stopped")
            await asyncio.shield(self._task)
        if was_running and isinstance(self._cause, DataDirRefused):
            raise Stopped(str(self._cause)) from self._cause

    async def _run(self) -> None:
        """Run the engine until the replica stops, restarting it whenever it detects data corruption."""
        try:
            while self._stop_reason is None:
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
        """Return a copy of the config whose data directory is inside `directory`.

        Raises Stopped if `directory` has data from a Redis node or from another kind of replica.
        """
        if any(file_exists(directory / name) for name in _OWNERS if name != self._KIND):
            raise Stopped(f"{directory} contains data from another kind of replica or from a Redis node")
        return replace(self._config, data_dir=str(directory / self._KIND))

    def _make_engine(self, settings: RuntimeSettings, resources: Resources) -> Engine:
        machine = self._make_machine(resources)
        self._engine = Engine(settings, resources, machine, lambda _group: machine)
        resources.links.accept_callers(lambda: RpcServer(self._config.command_bytes_max, self._serve))
        self._is_started = True
        if unlisted := self._engine.address_book.unlisted_voters():
            log.warning(
                "add %s to members, or the listed replicas will bootstrap a second cluster"
                " if they all lose their data",
                ", ".join(each.address for each in unlisted),
            )
        return self._engine

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, RestartNeeded) and self._directory is not None:  # a log in memory would be lost
            self._restart_engine(error)
            return
        reason = str(error) or type(error).__name__
        if isinstance(error, DataDirInUse):
            reason += "; only one process can run a replica, so use a Client in the other worker processes"
        if self._is_listening.is_set():  # otherwise `async with` raises it
            log.critical("stopping replica: %s", reason, exc_info=None if type(error) is Stopped else error)
        if self._stop_reason is None or isinstance(error, DataDirRefused):
            self._cause = self._cause or error
        self._stop(reason)
        if is_interrupt(error):
            raise error  # asyncio propagates it from this callback to the caller of `asyncio.run`

    def _restart_engine(self, corruption: RestartNeeded) -> None:
        """Trigger an engine restart after data corruption. Pending writes fail; other calls keep waiting."""
        if self._ended.is_set():
            return
        log.error("restarting replica: %s", corruption)
        if self._is_started:
            self._node.loop.is_running = False
        self._is_started = False
        for future in self._writes.take_all():
            _resolve(future, error_reply(OutcomeUnknown(f"the replica is restarting: {corruption}")))
        self._ended.set()

    @property
    def _has_state(self) -> bool:
        """True if the engine is running and the local state is safe to read (not corrupt, for example)."""
        return self._is_started and self._engine.group.applier.is_state_readable

    def _stop(self, reason: str) -> None:
        """Start shutting down, and fail all pending and future calls with Stopped."""
        self._stop_reason = self._stop_reason or reason
        if self._is_started:
            self._node.loop.is_running = False
        futures: list[asyncio.Future[Any]] = [*self._writes.take_all(), *self._waits]
        for future in futures:
            if not future.done():
                future.set_exception(self._stopped())
        self._ended.set()
        self._is_listening.set()

    def _stopped(self) -> Stopped:
        error = Stopped(self._stop_reason)
        error.__cause__ = self._cause
        return error

    def _check_running(self) -> None:
        """Raise Stopped unless the replica is running in this process. Thread-safe."""
        if self._stop_reason is not None:
            raise self._stopped()
        if os.getpid() != self._pid:
            raise Stopped(_FORKED_TEXT)

    def _check(self) -> None:
        """Check that the replica can accept a call, and wake its Raft timers if it was idle.

        Raises Stopped if it is not running in this process. Raises RuntimeError if the caller is not on the
        replica's event loop.
        """
        self._check_running()
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError("the replica is running on another event loop; use Blocking or a Client")
        if self._is_started:
            self._engine.group.ticker.on_input()
            if self._stop_reason is not None:  # waking up ran a tick, which stopped the replica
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
        """Wait until `is_done()` is true. Return False on timeout. Raises Stopped if the replica stops."""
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
        """Wait, with no timeout, until the cluster has a leader and this replica has caught up.

        If the replica's address is in its own `members` argument, this also waits until the replica is a
        voter. When you replace replicas one at a time, it is therefore safe to stop the next one once this
        call returns.
        """
        await self._until(self._is_ready)

    def _is_ready(self) -> bool:
        group = self._engine.group
        membership = group.core.committed_membership
        # A joint configuration still needs a quorum of the old voters, which include the replaced one.
        is_voter = self.id in membership.voters and not membership.is_joint
        return group.is_current and (is_voter or self._config.listed is None)

    async def serve_forever(self) -> None:
        """Keep serving until the calling task is canceled. Raises Stopped if the replica fails."""
        await self._sleep(None)

    async def _sleep(self, seconds: float | None) -> None:
        """Sleep for `seconds`, or forever if None. Raises Stopped as soon as the replica stops."""
        await self._until(lambda: False, seconds)

    async def _wait_for_leader(self, wait_ms: int | None = None) -> None:
        seconds = (wait_ms or self._config.leader_wait_ms) / 1000
        if not await self._until(lambda: self._engine.group.is_current, seconds):
            is_behind = self._is_started and self._engine.group.leader_id != NOBODY
            raise NotDone("this replica has not caught up yet" if is_behind else "no leader available")
        self._check()
        if not self._has_state:
            raise NotDone(CORRUPT_TEXT)

    # -- writes and reads -------------------------------------------------------------------

    async def _propose(self, words: list[bytes]) -> bytes:
        """Submit the encoded command `words` to the leader, and wait for its encoded result or error."""
        self._check()
        if not (self._is_started and self._engine.group.is_current):
            await self._wait_for_leader()
        seq = next(self._seqs)
        size_bytes = sum(map(len, words)) + 32
        if size_bytes > self._config.command_bytes_max:
            raise ValueError(f"call size of {size_bytes} bytes exceeds command_bytes_max")
        try:
            self._engine.group.writes.submit(self._writes, seq, 0, [words], size_bytes)
        except NoSpace:
            raise NotDone(NO_SPACE_TEXT) from None
        except ProposalDropped:
            raise NotDone(_DROPPED_TEXT) from None
        return await self._writes.add(seq)

    async def _catch_up(self) -> None:
        """Wait until the local state includes every write that was acknowledged before this call."""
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
            raise NotDone("timed out waiting for a quorum to confirm the read")
        self._check()

    # -- leadership -------------------------------------------------------------------------

    @property
    def id(self) -> int | None:
        """This replica's ID, or None until it is a member. Initial members are numbered in address order."""
        return self._engine.settings.config.node_id if self._is_started else None

    @property
    def leader(self) -> int | None:
        """The ID of the current leader, or None if there is no known leader."""
        return (
            (self._engine.group.leader_id or None) if self._is_started and self._stop_reason is None else None
        )

    @property
    def is_leader(self) -> bool:
        """True if this replica considers itself the leader. Safe to read from any thread.

        This can briefly remain True on a partitioned leader, so if you need mutual exclusion, use `lead`,
        with its term as a fencing token.
        """
        return (leader := self.leader) is not None and leader == self.id and os.getpid() == self._pid

    @property
    def members(self) -> tuple[MemberInfo, ...]:
        """This replica's view of the committed cluster membership."""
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
        """The current term if this replica is the leader and is serving requests, else None."""
        core = self._engine.group.core
        return core.current_term if self._is_started and core.is_serving else None

    async def lead[Result](self, work: Callable[[int], Awaitable[Result]]) -> Result:
        """Run `work(term)` whenever this replica is the leader, and cancel it when leadership is lost.

        Return the result of `work` once it completes. If `work` raises NotDone or OutcomeUnknown, it is
        restarted after one second; other exceptions propagate. The work can briefly continue after a new
        leader is elected, so pass the term to external systems as a fencing token.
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
                log.warning("restarting leader task: %s", failure)
                await self._sleep(_RETRY_SECONDS)
            elif has_returned or failure is not None:
                return task.result()

    async def events[Event](self, *kinds: type[Event]) -> AsyncIterator[Event]:
        """Yield `LeaderChanged` and `MembersChanged` events, starting with the current leader and members.

        Pass event classes as `kinds` to filter by type. If the consumer falls 1000 events behind, the oldest
        events are dropped.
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
        """Write a snapshot to `file` that includes all previously acknowledged commands.

        You can back up any replica while it serves requests. The backup is fsynced and verified before it
        atomically replaces `file`.

        Raises:
            NotDone: There is no quorum, or this replica's disk is full or failing. Also raised if `file`
                exists and this replica has failed a consistency check, so that a good backup is not
                overwritten.
            OSError: The file cannot be written.
        """
        await self._catch_up()
        if not self._has_state:
            raise NotDone(CORRUPT_TEXT)
        await recovery.back_up(self._node, path_argument(file, "file"), self._KIND)

    def restore(self, file: str | Path) -> None:
        """Restore a file that `backup` wrote into this replica's empty directory.

        This method is synchronous. Call it before `async with`.

        Restore the same file on all `members`. They bootstrap a new cluster, which can have a different size,
        addresses and `storage`. If a restore is interrupted, run it again.

        Raises:
            ValueError: The file is corrupt, or this replica is not listed in `members`. Also raised if you
                restore a backup of a `Replica` into a `ByteReplica`, or the reverse.
            Stopped: The directory is not empty or not writable.
            OSError: The file cannot be read or copied.
        """
        recovery.restore(self._offline_config(), self._storage, path_argument(file, "file"), self._KIND)

    def force_new_cluster(self, *, allow_inconsistent: bool = False) -> None:
        """Make this replica the only voter of a new cluster, as a last resort after permanent quorum loss.

        Acknowledged commands that did not reach this replica are lost. Call this blocking method once, on a
        single replica, before `async with`; see docs/library/recovery.md. Raises Stopped if the directory is
        in use, empty or corrupt. Also raises Stopped if the replica has failed a consistency check, unless
        you set `allow_inconsistent`.
        """
        recovery.recover(self._offline_config(), self._storage, allows_inconsistent=allow_inconsistent)

    def _offline_config(self) -> ReplicaConfig:
        if self._directory is None:
            raise ValueError("only a replica with a directory can be restored or recovered")
        return self._config_in(self._directory)

    # -- membership changes -----------------------------------------------------------------

    async def add(self, address: str, *, learner: bool = False, replaces: int = NOBODY) -> int:
        """Add the replica at `HOST:PORT`, promote it to voter once it has caught up, and return its ID.

        The replica at that address must have no data, have been removed earlier, be a learner (a non-voting
        member), or be an existing member with a new address. Set `learner` to add it as a learner, without
        promoting it. `replaces` is the ID of a voter to remove when the new replica is promoted.
        """
        host, port = address_of(address)
        return await self._change(
            b"add", host.encode(), *(b"%d" % each for each in (port, replaces, learner))
        )

    async def remove(self, member: int) -> None:
        """Remove the member with this ID. It keeps its files, but rejects calls until it is added again."""
        await self._wait_for_leader()
        if member == self.leader:
            await self.transfer_leadership()
            await self._until(lambda: self.leader != member, self._config.request_timeout_ms / 1000)
            # The new leader rejects the removal until the remaining voters have responded to it.
            await self._sleep(self._config.election_timeout_ms / 1000)
        await self._change(b"remove", b"%d" % member)

    async def promote(self, member: int) -> None:
        """Promote the learner with this ID to voter. The learner must have caught up with the leader."""
        await self._change(b"promote", b"%d" % member)

    async def transfer_leadership(self, to: int = NOBODY) -> int:
        """Transfer leadership to the voter with the ID `to`, and return the new leader's ID.

        Without `to`, the most up-to-date follower becomes the leader.

        Raises NotDone or OutcomeUnknown if the transfer fails, for example because the target restarted too
        recently to start an election.
        """
        return await self._change(b"transfer", b"%d" % to)

    async def reset_clock(self) -> float:
        """Rewind the cluster's clock to match a majority of the system clocks. Return the seconds rewound.

        The clock behind `State.now` and TTLs never moves back on its own, so call this once after correcting
        system clocks that were ahead. Table entries that already expired are not restored.
        """
        return await self._change(b"reset-clock") / 1000

    async def _change(self, *words: bytes) -> int:
        """Run an admin operation on the leader. `words` are its name, such as b"add", and its arguments.

        Return its numeric result, such as the new member's ID. Raises a ReplicaError unless it succeeds.
        """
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
        """Handle an RPC whose operation name and arguments are `words`, and return the encoded reply.

        Raises ProtocolError for anything but an admin operation. A failed operation raises a ReplicaError.
        """
        if words[:1] != [CHANGE]:
            raise ProtocolError("unknown request")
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
        raise OutcomeUnknown("timed out waiting for the change to complete")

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
        raise ProtocolError("unknown admin operation")


def _resolve[Result](future: asyncio.Future[Result], result: Result) -> None:
    if not future.done():
        future.set_result(result)
