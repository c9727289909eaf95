"""`Replica` and `ByteReplica`: cluster members embedded in the user's program."""

import asyncio
import concurrent.futures
import threading
from collections.abc import AsyncIterator, Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Concatenate, Final, Self

import msgspec

from raftkv.engine.engine import Resources
from raftkv.engine.group.ticker import NEVER_NS
from raftkv.engine.storage.log.backends import OpenLog
from raftkv.engine.storage.row_store import RowStoreFailure
from raftkv.engine.transport.network import Network
from raftkv.replica.client import Commands
from raftkv.replica.errors import (
    RESULT,
    CommandFailed,
    NotDone,
    Refusal,
    Stopped,
    error_reply,
    is_interrupt,
    result_in,
)
from raftkv.replica.machines import ByteMachine, RowMachine, StateMachine
from raftkv.replica.member import CORRUPT_TEXT, ClusterMember
from raftkv.replica.rpc import APPLY, READ, WaitForCapacity
from raftkv.replica.settings import arguments_in
from raftkv.replica.state import Command, State

#: Polling intervals for a watched function: while the state is changing, and if only `State.now` changes.
_POLL_NS: Final = 50_000_000
_TIMED_POLL_NS: Final = 1_000_000_000


@dataclass(slots=True)
class _Watched:
    """A read function passed to `Replica.watch`, and its latest result. Identical watches share one."""

    function: Callable[[Any], object]
    watchers_count: int = 0
    value: object = None
    failure: Exception | None = None
    #: Incremented whenever the result changes or the function raises.
    version: int = 0
    #: The applied index and the time of the last call.
    index: int = -1
    called_ns: int = 0
    uses_now: bool = False

    def due_ns(self, applied_index: int) -> int:
        """Return the monotonic time at which the watched function must be reevaluated.

        Return NEVER_NS if its result cannot have changed, because it has already seen the state at log index
        `applied_index` and does not depend on the current time.
        """
        if self.index != applied_index:
            return self.called_ns + _POLL_NS
        return self.called_ns + _TIMED_POLL_NS if self.uses_now else NEVER_NS


class Replica[S: State](ClusterMember, Commands[S]):
    """A cluster member that holds a copy of a `State`. Every replica accepts both reads and commands."""

    _KIND = "replica"

    def __init__(
        self,
        kind: type[S],
        directory: str | Path | None = None,
        *,
        address: str = "",
        members: Sequence[str] = (),
        listen: str = "",
        storage: str | OpenLog = "",
        network: str | Network = "",
        **settings: Any,
    ) -> None:
        """Create a replica, to be started with `async with`.

        With no other arguments, `Replica(Bank)` is a temporary single-node cluster, useful in tests.

        Args:
            kind: Your `State` subclass.
            directory: The data directory. Only one process can use it at a time. Never copy it to create
                another member.
            address: The `HOST:PORT` advertised to other replicas and clients.
            members: The addresses of the voting replicas. Use the same list on every replica. A replica with
                no data bootstraps a cluster with these members, or joins their existing cluster. To join, it
                must be listed in the leader's `members`, or you must call `add` with its address.
            listen: The `HOST:PORT` to listen on if it differs from `address`, for example behind NAT.
            storage: The Raft log backend: `"rocksdb"` (the default), `"sqlite"`, `"memory"`, or a function
                that opens a `LogStorage`.
            network: The transport: `"tcp"` (the default), `"grpc"`, or a `Network`.
            settings: Engine settings such as `cluster_secret_file`; see docs/library/running.md.

        Raises:
            ValueError: An argument or a setting is invalid.
        """
        Commands.__init__(self, kind)
        arguments: dict[str, Any] = {"address": address, "members": members, "listen": listen}
        arguments |= {"storage": storage, "network": network}
        ClusterMember.__init__(self, directory, **arguments, **settings)
        self._watched: dict[Hashable, _Watched] = {}

    @classmethod
    def configured(cls, kind: type[S], source: Mapping[str, object] | str | Path) -> Self:
        """Create a replica of the State class `kind` from a mapping of arguments or a configuration file.

        The keys are the names of the constructor's arguments and settings, and `address` is required. The
        file may be TOML, YAML (requires PyYAML), or INI with a `[replica]` section. Raises ValueError if the
        configuration is invalid, and OSError if the file cannot be read.
        """
        return cls(kind, **arguments_in(source))

    def _make_machine(self, resources: Resources) -> RowMachine:
        self._machine = RowMachine(self._kind, resources.disks.kv_store, self._config, resources.clock)
        return self._machine

    async def _submit(self, words: list[bytes]) -> bytes:
        return await self._propose(words)

    async def read[**P, R](
        self, function: Callable[Concatenate[S, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Perform a linearizable read, and return `function(state, *args, **kwargs)`.

        The state reflects all previously acknowledged commands. You can pass any function that does not
        modify the state, and its exceptions propagate unchanged.

        Raises:
            NotDone: There was no leader, or the read timed out waiting for a quorum. It is safe to retry.
        """
        bound = self._bound(function, args, kwargs)
        await self._catch_up()
        return self._read_local(bound)[0]

    def read_stale[**P, R](
        self, function: Callable[Concatenate[S, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Read the local state without contacting a quorum. The result can be arbitrarily stale.

        This method is thread-safe. `function` always runs on the replica's event loop so that it sees a
        consistent state, and callers on other threads block until it returns.

        Raises NotDone if the replica has not joined a cluster yet, if it is replacing corrupt data with a
        snapshot, or if a call from another thread waits longer than `request_timeout_ms` for the event loop.
        """
        self._check_running()
        if threading.get_ident() != self._thread_id:
            return self._call_on_loop(lambda: self.read_stale(function, *args, **kwargs))
        self._check()
        if not self._is_started:
            raise NotDone("this replica has not bootstrapped or joined a cluster yet")
        return self._read_local(self._bound(function, args, kwargs))[0]

    def _call_on_loop[R](self, function: Callable[[], R]) -> R:
        async def call() -> R:
            return function()

        try:
            future = asyncio.run_coroutine_threadsafe(call(), self._loop)
        except RuntimeError:
            raise Stopped("the replica's event loop was closed") from None
        concurrent.futures.wait([future], self._config.request_timeout_ms / 1000)
        if future.cancel():
            self._check_running()
            raise NotDone("the replica's event loop was blocked for request_timeout_ms")
        return future.result()

    def _bound[R](
        self, function: Callable[..., R], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Callable[[S], R]:
        if isinstance(function, Command):
            raise TypeError(f"{function.name} is a command; use apply")
        name = getattr(function, "__name__", "")
        if any(vars(base).get(name) is function for base in self._kind.__mro__[1:]):
            function = getattr(self._kind, name)  # the class may override it
        return lambda state: function(state, *args, **kwargs)

    def _read_local[R](self, function: Callable[[S], R]) -> tuple[R, bool]:
        if not self._has_state:
            raise NotDone(CORRUPT_TEXT)
        try:
            return self._machine.read(function, self._engine.group.now_ms())
        except RowStoreFailure as failure:
            self._fail(failure)
            raise NotDone(CORRUPT_TEXT) if self._stop_reason is None else self._stopped() from failure

    # -- watching ---------------------------------------------------------------------------

    async def watch[**P, R](
        self, function: Callable[Concatenate[S, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncIterator[R]:
        """Yield the result of a `read` once a quorum is available, and again whenever the result changes.

        `function` is evaluated at most 20 times per second, so intermediate values may be skipped. If it uses
        `State.now`, it is also evaluated once per second while the state is unchanged. Watchers with the same
        function and arguments share the result object, so do not modify it. If `function` raises, iteration
        ends with that exception. Quorum loss does not end iteration. To detect quorum loss, use `events`,
        which reports when there is no leader.
        """
        bound = self._bound(function, args, kwargs)
        try:
            key: Hashable = function, msgspec.msgpack.encode((args, kwargs)), *map(type, args)
        except TypeError, OverflowError:
            key = bound  # arguments that can't be compared are not shared
        while True:
            await self._until(lambda: self._engine.group.is_current)
            with suppress(NotDone):
                await self._catch_up()
                break
        watched = self._watched.setdefault(key, _Watched(bound))
        watched.watchers_count += 1
        try:
            index = self._engine.group.core.last_applied
            if watched.index != index or watched.uses_now:
                self._refresh(watched)
            await self._until(lambda: watched.index >= index)  # waits only if the state is corrupt
            while watched.failure is None:
                version = watched.version
                yield watched.value  # type: ignore[misc]  # it is the function's result
                await self._until(lambda: watched.version != version)  # noqa: B023 - awaited here
            raise watched.failure
        finally:
            watched.watchers_count -= 1
            if not watched.watchers_count:
                del self._watched[key]

    def _on_tick(self) -> None:
        group = self._engine.group
        now_ns = group.clock.now_ns()
        for watched in self._watched.values():
            if watched.due_ns(group.core.last_applied) <= now_ns:
                self._refresh(watched)
        if self._is_started:  # a watched function may have hit corruption
            super()._on_tick()

    def _tick_due_ns(self) -> int:
        index = self._engine.group.core.last_applied
        return min([super()._tick_due_ns(), *(each.due_ns(index) for each in self._watched.values())])

    def _refresh(self, watched: _Watched) -> None:
        index = self._engine.group.core.last_applied
        if not self._has_state or index < watched.index:  # a resynced state may lag at first
            return
        former_index = watched.index
        watched.index = index
        watched.called_ns = self._engine.group.clock.now_ns()
        try:
            value, watched.uses_now = self._read_local(watched.function)
            if watched.version and watched.failure is None and value == watched.value:
                return
            watched.value = value
            watched.failure = None
        except Exception as failure:  # noqa: BLE001 - the watchers get it
            if not self._has_state:
                watched.index = former_index  # reevaluate after the resync
                return
            watched.failure = failure
        watched.version += 1

    # -- clients ----------------------------------------------------------------------------

    async def _serve(self, words: list[bytes], wait_for_capacity: WaitForCapacity) -> bytes:
        await self._wait_for_leader(2 * self._config.election_timeout_ms)  # then the client fails over
        match words:
            case [operation, *call] if operation == APPLY and len(call) in (2, 5):
                try:
                    return await self._submit(call)
                except ValueError as too_large:
                    raise CommandFailed(too_large) from None
            case [operation, name, data] if operation == READ:
                await self._catch_up()
                await wait_for_capacity()
                self._check()
                return self._read_for_client(name.decode(errors="replace"), data)
        return await super()._serve(words, wait_for_capacity)

    def _read_for_client(self, name: str, data: bytes) -> bytes:
        try:
            method = self._schema.read(name)
            try:
                reply = RESULT + self._read_local(lambda state: method.run(state, data))[0]
            except Refusal as refusal:
                reply = error_reply(refusal)
        except BaseException as error:  # noqa: BLE001 - a bug in user code must not stop the replica
            if is_interrupt(error):
                self._node.loop.fail(error)
                raise NotDone("the replica is stopping") from None
            self._check()
            if not self._has_state:
                raise NotDone(CORRUPT_TEXT) from None
            return self._machine.failure_reply(name, error)
        if len(reply) > self._config.command_bytes_max:
            raise CommandFailed("the result exceeds command_bytes_max")
        return reply


class ByteReplica(ClusterMember):
    """A replica that applies opaque byte string commands to your own `StateMachine`.

    It has the same lifecycle and membership methods as `Replica`, but does not support `Client`, `once` or
    `watch`.
    """

    _KIND = "byte-replica"

    def __init__(self, machine: StateMachine, directory: str | Path | None = None, **arguments: Any) -> None:
        """Create a replica for `machine`, which must be in its initial state.

        The other arguments are the same as for `Replica`.
        """
        super().__init__(directory, **arguments)
        self._state_machine = machine
        #: A snapshot of the machine before its first command.
        self._initial: bytes | None = None

    def _make_machine(self, resources: Resources) -> ByteMachine:
        store = resources.disks.kv_store
        if self._initial is None:
            self._initial = self._state_machine.snapshot()
        elif not (
            store.applied.index or store.corruption
        ):  # after rejoining, the replica replays the log from the beginning
            self._state_machine.restore(self._initial)
        return ByteMachine(self._state_machine, store, self._config)

    async def propose(self, command: bytes) -> bytes:
        """Apply a command on all replicas, and return its result once the command is durable on a quorum.

        A result of None is returned as `b""`. Raises NotDone, OutcomeUnknown and ValueError in the same cases
        as `apply` on a `Replica`. Raises TypeError if the command is not bytes.
        """
        if not isinstance(command, bytes):
            raise TypeError(f"command must be bytes, not {type(command).__name__}")
        return result_in(await self._propose([command]))

    async def catch_up(self) -> None:
        """Wait until the local state machine has applied all previously acknowledged commands.

        Call this before reading from the state machine to make the read linearizable. Raises NotDone in the
        same cases as `Replica.read`.
        """
        await self._catch_up()
