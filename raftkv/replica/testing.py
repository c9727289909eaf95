"""A deterministic simulator that tests replicas under crashes and network partitions, in virtual time.

    async def test_bank(simulation: Simulation) -> None:
        cluster = await simulation.start(Bank)
        async with cluster.faults():
            await cluster.client().once("first").apply(Bank.deposit, "ann", 5)

    Simulation(seed=1).run(test_bank)      # `raftkv.pytest_plugin` does this for pytest

The replicas run the production code. `virtual_time` and `MemoryNetwork` replace their environment.
"""

import asyncio
import random
import shutil
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import combinations, zip_longest
from operator import ne
from pathlib import Path
from random import Random
from typing import Any, Final

from raftkv.engine.node import TICK_SECONDS
from raftkv.engine.storage.log.pluggable import MemoryLog
from raftkv.engine.transport.memory_network import MemoryNetwork
from raftkv.replica.client import Client
from raftkv.replica.machines import StateMachine
from raftkv.replica.member import ClusterMember
from raftkv.replica.replica import ByteReplica, Replica
from raftkv.replica.state import State
from raftkv.replica.virtual_time import VirtualLoop, simulated_environment

#: Low limits, so that even short tests exercise flushes and snapshot transfers.
_SETTINGS: Final = {"flush_commands_max": 50, "log_tail_bytes": 1024, "log_cache_bytes_max": 1024}
_DELAY_MS: Final = (0.2, 10)
#: Minimum and maximum interval between random faults.
_FAULT_SECONDS: Final = (0.05, 1.5)
#: The number of faults listed in a failure report.
_SHOWN_FAULTS_MAX: Final = 20


class Simulation:
    """A single test run in virtual time, reproducible from its seed. Provided by the `simulation` fixture.

    Attributes:
        random: A seeded `Random` for the test to use.
        history: The faults injected so far, one line of text each.
        seconds_max: The test timeout in virtual seconds. The default is 600.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.random = Random(f"test {seed}")
        self.history: list[str] = []
        self.seconds_max = 600.0
        self._clusters: list[SimulatedCluster[Any]] = []
        self._stack = AsyncExitStack()
        self._main: asyncio.Task[Any] | None = None
        self._failure: BaseException | None = None

    def run[Result](self, test: Callable[[Simulation], Awaitable[Result]]) -> Result:
        """Run `test(self)`, heal all faults, and compare the replicas. Return the test's result.

        Raises AssertionError if the replicas have diverged, and TimeoutError after `seconds_max`. The test
        also fails if a replica stops with an error, or if there is an exception in an event loop callback or
        in a program that `SimulatedCluster.run` started. Exceptions in other unawaited tasks are only logged.
        """
        if self._main is not None:
            raise RuntimeError("a simulation can be run only once; create a new one")
        former = random.getstate()
        random.seed(self.seed)  # for commands that use the module's functions
        try:
            with asyncio.Runner(loop_factory=VirtualLoop) as runner:
                return runner.run(self._run(test))
        except BaseException as error:
            faults = self.history[-_SHOWN_FAULTS_MAX:] or ["none"]
            error.add_note("\n  ".join([f"The seed was {self.seed}. Most recent faults:", *faults]))
            raise
        finally:
            random.setstate(former)

    async def start[S: State](
        self, kind: type[S] | Sequence[type[S]], size: int | None = None, **settings: Any
    ) -> SimulatedCluster[Replica[S]]:
        """Start a cluster of `size` replicas (1 to 9, default 3), and return it once all are ready.

        `kind` is the state class, or a list with one class per replica. `settings` are passed to `Replica`.
        By default, replicas flush every 50 commands and retain a short log so that even short tests exercise
        snapshots.
        """
        kinds = list(kind) if isinstance(kind, Sequence) else [kind] * (3 if size is None else size)
        if size not in (None, len(kinds)):
            raise ValueError(f"size is {size}, but there are {len(kinds)} classes")
        return await self._start(Replica, kinds, settings)

    async def start_bytes(
        self, make_machine: Callable[[], StateMachine], size: int = 3, **settings: Any
    ) -> SimulatedCluster[ByteReplica]:
        """Start a cluster of `size` ByteReplicas, like `start`.

        Each replica calls `make_machine` at every startup. The simulation compares the replicas by their
        snapshots. Equal states must therefore produce identical bytes, so sort any sets in `snapshot`.
        """
        return await self._start(
            lambda make, *args, **kwargs: ByteReplica(make(), *args, **kwargs),
            [make_machine] * size,
            settings,
        )

    async def _start[Member: ClusterMember](
        self, make: Callable[..., Member], kinds: list[Any], settings: dict[str, Any]
    ) -> SimulatedCluster[Member]:
        if not isinstance(asyncio.get_running_loop(), VirtualLoop):
            raise RuntimeError("not running on the simulation's event loop; use Simulation.run")
        if not 1 <= len(kinds) <= 9:
            raise ValueError("a simulated cluster must have 1 to 9 replicas")
        directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-")))
        cluster = SimulatedCluster(self, make, kinds, directory, _SETTINGS | settings)
        self._clusters.append(cluster)
        self._stack.push_async_callback(cluster._close)
        for number in cluster.ids:
            await cluster._boot(number)
        for replica in cluster:
            await replica.ready()
        return cluster

    async def _run[Result](self, test: Callable[[Simulation], Awaitable[Result]]) -> Result:
        self._main = asyncio.current_task()
        asyncio.get_running_loop().set_exception_handler(self._on_loop_error)
        async with self._stack:
            self._stack.callback(self._spawn(self._limit_time()).cancel)
            try:
                result = await test(self)
                for cluster in self._clusters:
                    await cluster._compare()
            except asyncio.CancelledError:
                if self._failure is None:
                    raise
                raise self._failure  # noqa: B904 - the context shows where the test was waiting
        if self._failure is not None:
            raise self._failure
        return result

    async def _limit_time(self) -> None:
        while asyncio.get_running_loop().time() < self.seconds_max:
            await asyncio.sleep(1)
        raise TimeoutError(f"the test timed out after {self.seconds_max:g} virtual seconds (seconds_max)")

    def _spawn(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Run `work` in a background task, and fail the test if it raises."""
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._fail(None if task.cancelled() else task.exception()))
        return task

    def _fail(self, error: BaseException | None) -> None:
        if error is not None and self._failure is None and self._main is not None:
            self._failure = error
            self._main.cancel()

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # Unawaited futures are only logged, because the garbage collector reports them nondeterministically.
        if "exception" in context and "future" not in context:
            self._fail(context["exception"])
        else:
            loop.default_exception_handler(context)


class SimulatedCluster[Member: ClusterMember]:
    """A cluster in a simulation. `cluster[1]` is the first replica, and iteration yields the running ones.

    Methods select a replica by its `number`, from 1 to the cluster size. `cluster.ids` lists these numbers,
    and any other number raises ValueError. Calls on a crashed replica raise Stopped. A restart creates a new
    object, so look up `cluster[1]` each time or use a client.
    """

    def __init__(
        self,
        simulation: Simulation,
        make: Callable[..., Member],
        kinds: list[Any],
        directory: Path,
        settings: dict[str, Any],
    ) -> None:
        self.ids = range(1, len(kinds) + 1)
        #: The code of each replica: the first argument of `make`.
        self._kinds = dict(enumerate(kinds, 1))
        self._simulation = simulation
        self._make = make
        self._directory = directory
        self._settings = settings
        self._random = Random(f"cluster {len(simulation._clusters)} {simulation.seed}")
        self._network = MemoryNetwork(random=self._new_random(), delay_ms=_DELAY_MS)
        self._addresses = [f"{_host(number)}:1" for number in self.ids]
        self._logs = {number: MemoryLog() for number in self.ids}
        #: The latest instance of each replica, and the tasks of its programs.
        self._replicas: dict[int, Member] = {}
        self._tasks: dict[int, list[asyncio.Task[object]]] = {number: [] for number in self.ids}
        self._programs: list[Callable[[Member], Coroutine[Any, Any, object]]] = []
        self._cuts: set[frozenset[int]] = set()
        #: Held while a replica crashes or starts, because a test may do so during random faults.
        self._changing = asyncio.Lock()

    def __getitem__(self, number: int) -> Member:
        """Return the current instance of replica `number`. Each restart creates a new instance."""
        self._check(number)
        return self._replicas[number]

    def __iter__(self) -> Iterator[Member]:
        """Yield the running replicas."""
        return (self[number] for number in self._running())

    def client[S: State](
        self: SimulatedCluster[Replica[S]], kind: type[S] | None = None, **settings: Any
    ) -> Client[S]:
        """Return a new `Client` that can reach all running replicas, even partitioned ones.

        `kind` is the client's state class, and defaults to the class of the first replica.
        """
        addresses = self._random.sample(self._addresses, len(self._addresses))
        network = self._network.host("client")
        settings = self._settings | settings
        return Client(
            kind or self._kinds[1], addresses, network=network, **settings | {"protected_mode": False}
        )

    def run(self, program: Callable[[Member], Coroutine[Any, Any, object]]) -> None:
        """Run `program(replica)` on each replica, now and after each restart.

        When a replica crashes, its program is canceled.
        """
        self._programs.append(program)
        for number in self._running():
            self._tasks[number].append(self._simulation._spawn(program(self[number])))

    async def leader(self) -> int:
        """Wait for a leader that can reach a quorum, and return its number."""
        while (number := self._leader()) is None:
            await asyncio.sleep(TICK_SECONDS)
        return number

    # -- faults -----------------------------------------------------------------------------

    async def crash(self, number: int) -> None:
        """Kill a replica if it is running. Any data that it has not fsynced is lost."""
        self._check(number)
        async with self._changing:
            self._note(f"crash {number}")
            await self._kill(number)

    async def restart(
        self, number: int, kind: type[State] | Callable[[], StateMachine] | None = None
    ) -> None:
        """Restart a replica with its existing data, crashing it first if it is still running.

        Pass `kind` to switch the replica to another class, as in a rolling upgrade or rollback.
        """
        self._check(number)
        async with self._changing:
            self._note(f"restart {number}" + (f" as {getattr(kind, '__name__', kind)}" if kind else ""))
            self._kinds[number] = kind or self._kinds[number]
            await self._kill(number)
            await self._boot(number)

    async def wipe(self, number: int) -> None:
        """Kill a replica and delete its data.

        After a restart, the replica rejoins as a new member if the remaining voters have a quorum. You can
        still access it as `cluster[number]`.
        """
        self._check(number)
        async with self._changing:
            self._note(f"wipe {number}")
            await self._kill(number)
            shutil.rmtree(self._directory / str(number))
            (self._directory / str(number)).mkdir()

    def partition(self, *numbers: int) -> None:
        """Partition these replicas from the rest until `heal`. Neither side gets a connection error."""
        self._check(*numbers)
        self._note(f"partition {', '.join(map(str, numbers))}")
        for one, other in combinations(self.ids, 2):
            if (one in numbers) != (other in numbers):
                self._cuts.add(frozenset((one, other)))
                self._network.cut(_host(one), _host(other))

    async def heal(self) -> None:
        """Remove all partitions and restart all crashed replicas."""
        self._note("heal")
        self._cuts.clear()
        self._network.heal()
        for number in self.ids:
            if number not in self._running():
                await self.restart(number)

    @asynccontextmanager
    async def faults(self) -> AsyncIterator[None]:
        """Inject random crashes, partitions and connection resets during the block, then call `heal`."""
        task = self._simulation._spawn(self._cause_faults(self._new_random()))
        try:
            yield
        finally:
            task.cancel()
        await self.heal()

    async def _cause_faults(self, random: Random) -> None:
        while True:
            await asyncio.sleep(random.uniform(*_FAULT_SECONDS))
            victim = (random.random() < 0.5 and self._leader()) or random.choice(self.ids)
            # Without a leader, healing is more likely, so that tests make progress.
            is_degraded = self._cuts or len(self._running()) < len(self.ids)
            if is_degraded and random.random() < (0.4 if self._leader() else 0.8):
                await self.heal()
                continue
            match random.choices(["crash", "partition", "restart", "reset", "blackout"], [3, 3, 2, 2, 1])[0]:
                case "crash":
                    await self.crash(victim)
                case "partition":
                    others = random.sample(self.ids, random.randrange(max(1, len(self.ids) // 2)))
                    self.partition(*sorted({victim, *others}))
                case "restart":
                    await self.restart(victim)
                case "reset":
                    self._note("reset all connections")
                    self._network.reset()
                case "blackout":
                    for number in self.ids:
                        await self.crash(number)

    # -- replica lifecycle ------------------------------------------------------------------

    async def _boot(self, number: int) -> None:
        network = self._network.host(_host(number))
        arguments = {
            "address": self._addresses[number - 1],
            "members": self._addresses,
            "protected_mode": False,
        }
        directory = self._directory / str(number)
        replica = self._make(self._kinds[number], directory, network=network, **self._settings | arguments)
        replica._environment = simulated_environment(
            self._new_random(), network, partial(self._open_log, number)
        )
        self._replicas[number] = replica
        await replica.__aenter__()
        assert replica._task is not None, "the replica has started"
        replica._task.add_done_callback(lambda _: self._on_end(number, replica))
        self._tasks[number] = [self._simulation._spawn(program(replica)) for program in self._programs]

    def _open_log(self, number: int, is_new: bool) -> MemoryLog:
        if is_new:
            self._logs[number] = MemoryLog()
        return self._logs[number]

    def _on_end(self, number: int, replica: Member) -> None:
        if replica._cause is not None:
            replica._cause.add_note(f"This error stopped replica {number}.")
            self._simulation._fail(replica._cause)

    async def _kill(self, number: int) -> None:
        for task in self._tasks[number]:
            task.cancel()
        if (replica := self._replicas.get(number)) is not None:
            self._network.reset(_host(number))
            replica._stop("the replica has crashed")
            await replica.__aexit__()

    async def _close(self) -> None:
        async with AsyncExitStack() as stack:  # kills every replica, even if the test is canceled
            for number in self.ids:
                stack.push_async_callback(self._kill, number)

    async def _compare(self) -> None:
        """Undo all faults and let the replicas catch up. Raises AssertionError if their states differ."""
        self._programs.clear()
        for tasks in self._tasks.values():
            for task in tasks:
                task.cancel()
        await self.heal()
        while True:
            leader = self[await self.leader()]
            waiting = {each._config.member.peer_address for each in self if each.id is None}
            if waiting.isdisjoint(each.address for each in leader.members):  # removed replicas wait forever
                break
            await asyncio.sleep(TICK_SECONDS)
        goal = leader._engine.group.commit_index
        member_ids = {each.id for each in leader.members}
        replicas = {number: each for number, each in self._replicas.items() if each.id in member_ids}
        groups = [replica._engine.group for replica in replicas.values()]
        while not all(
            each.is_caught_up and goal <= each.commit_index == groups[0].commit_index for each in groups
        ):
            await asyncio.sleep(TICK_SECONDS)
        contents: dict[object, bytes] = {number: _content_of(each) for number, each in replicas.items()}
        if isinstance(leader, ByteReplica):
            restored: Any = self._make(self._kinds[1], None)
            restored._state_machine.restore(_content_of(leader))
            contents["a restored copy"] = _content_of(restored)
        _check_equal(contents)

    def _running(self) -> list[int]:
        return [number for number, replica in self._replicas.items() if replica._stop_reason is None]

    def _leader(self) -> int | None:
        running = self._running()
        for number in running:
            replica = self[number]
            if replica.id is not None and replica._engine.group.is_serving:
                voters = replica._engine.group.core.membership.voters
                reached = [
                    each for each in running if self[each].id in voters and {number, each} not in self._cuts
                ]
                if 2 * len(reached) > len(voters):
                    return number
        return None

    def _check(self, *numbers: int) -> None:
        for number in numbers:
            if number not in self.ids:
                raise ValueError(f"no replica {number!r}; valid numbers are 1 to {len(self.ids)}")

    def _new_random(self) -> Random:
        return Random(self._random.getrandbits(64))

    def _note(self, fault: str) -> None:
        self._simulation.history.append(f"{asyncio.get_running_loop().time():8.3f} s  {fault}")


def _host(number: int) -> str:
    return f"replica{number}"


def _content_of(replica: ClusterMember) -> bytes:
    """Serialize the entire state of a replica for comparison."""
    if isinstance(replica, ByteReplica):
        return replica._state_machine.snapshot()
    return b"\n".join(b"%b=%b" % row for row in replica._engine.disks.kv_store.scan(b"", None))


def _check_equal(contents: dict[object, bytes]) -> None:
    """Raise AssertionError unless all `contents`, the serialized states keyed by replica, are equal."""
    (first, expected), *others = contents.items()
    for number, content in others:
        if content != expected:
            position = next(pos for pos, pair in enumerate(zip_longest(expected, content)) if ne(*pair))
            shown = slice(max(0, position - 30), position + 30)
            raise AssertionError(
                f"replicas {first} and {number} have applied the same commands, but their snapshots differ at"
                f" byte {position}:\n  {first}: {expected[shown]!r}\n  {number}: {content[shown]!r}\n"
                "A StateMachine must be deterministic, and `restore` must restore its entire state."
            )
