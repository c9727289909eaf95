"""Runs replicas in virtual time on machines whose disks, names and lists of members a test can change.

Machines and host names are single letters. A name leads to the machine with the same letter by default.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import shutil
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from raftkv.engine.storage.directory import Identity, read_identity
from raftkv.engine.storage.log.memory import MemoryLog
from raftkv.engine.transport.handshake import Address
from raftkv.engine.transport.memory_network import MemoryNetwork
from raftkv.engine.transport.network import Network
from raftkv.raft.membership import Membership
from raftkv.replica import Replica
from raftkv.replica.virtual_time import simulated_environment
from tests.simulation.library import Bank, now, settled

#: Virtual seconds in which an expected event must happen, and for which a forbidden one must not.
_SECONDS_MAX = 30
_QUIET_SECONDS = 4


@dataclass
class Disk:
    path: Path
    log: MemoryLog = field(default_factory=MemoryLog)

    def open_log(self, is_new: bool) -> MemoryLog:
        if is_new:
            self.log = MemoryLog()
        return self.log


class _NamedNetwork:
    """A machine's network, which looks up host names in a table."""

    supports_tls = False
    resolver = None

    def __init__(self, network: Network, names: dict[str, str]) -> None:
        self.listen = network.listen
        self._network = network
        self._names = names

    async def connect(
        self, address: Address, ip: str, protocol: asyncio.Protocol, tls: ssl.SSLContext | None
    ) -> None:
        host, port = address
        await self._network.connect((self._names.get(host, host), port), ip, protocol, tls)


class Machines:
    """Arguments such as "abc" name several machines or hosts."""

    def __init__(self, directory: Path, random: Random, logged: Callable[[], str]) -> None:
        """`logged` returns the text of all log lines so far."""
        self.random = random
        self.network = MemoryNetwork(random=Random(random.random()), delay_ms=(0.2, 10))
        #: host name -> machine, where they differ.
        self.names: dict[str, str] = {}
        self.disks: dict[str, Disk] = {}
        self.running: dict[str, Replica[Bank]] = {}
        self._logged = logged
        self._paths = (directory / str(number) for number in itertools.count())
        self._acknowledged = 0

    async def start(self, machines: str, members: str = "abc", *, host: str = "") -> None:
        """Start or restart replicas. Each announces `host`, or else the name of its machine."""
        for machine in machines:
            await self.crash(machine)
            disk = self.disks.setdefault(machine, Disk(next(self._paths)))
            network = _NamedNetwork(self.network.host(machine), self.names)
            replica = Replica(
                Bank,
                disk.path,
                address=f"{host or machine}:1",
                listen="0.0.0.0:1",
                members=[f"{each}:1" for each in members],
                network=network,
                protected_mode=False,
            )
            replica._environment = simulated_environment(Random(self.random.random()), network, disk.open_log)
            self.running[machine] = await replica.__aenter__()

    async def form(self, members: str = "abc") -> str:
        """Start a cluster, and write to it. Return its machines, the leader first."""
        await self.start(members, members)
        await self.check_whole(members)
        return "".join(sorted(members, key=lambda each: self.running[each].id != self.running[each].leader))

    async def crash(self, machines: str) -> None:
        for machine in machines:
            if (replica := self.running.pop(machine, None)) is not None:
                self.network.reset(machine)
                replica._stop("the replica has crashed")
                await replica.__aexit__()

    async def wipe(self, machines: str) -> None:
        await self.crash(machines)
        for machine in machines:
            del self.disks[machine]

    def copy_disk(self, source: str, target: str) -> None:
        disk = self.disks[source]
        self.disks[target] = Disk(shutil.copytree(disk.path, next(self._paths)), copy.deepcopy(disk.log))

    def identity(self, machine: str) -> Identity:
        identity = read_identity(self.disks[machine].path / "replica")
        assert identity is not None
        return identity

    def membership(self, machine: str) -> Membership:
        """Return the newest membership in a replica's log. It is empty until the replica is a member."""
        replica = self.running[machine]
        return Membership(()) if replica.id is None else replica._engine.group.core.membership

    async def until(self, is_true: Callable[[], object], what: str, step_seconds: float = 0.005) -> None:
        deadline = now() + _SECONDS_MAX
        while not is_true():
            assert now() < deadline, f"waited in vain until {what}"
            await asyncio.sleep(step_seconds)

    async def write(self, machine: str) -> None:
        count = await settled(self.running[machine].apply, Bank.increment)
        assert count > self._acknowledged, "an acknowledged write is lost"
        self._acknowledged = count

    async def check_whole(self, voters: str, learners: str = "") -> None:
        """Wait until exactly these machines are the members of one cluster. Each must have all writes."""

        def is_whole() -> bool:
            ids = [{self.running[each].id for each in machines} for machines in (voters, learners)]
            return all(
                [set(each.voters), set(each.learners)] == ids
                and each.addresses
                and not (each.is_joint or each.staged)
                for each in map(self.membership, voters + learners)
            )

        await self.until(is_whole, f"the voters are {voters}", 0.05)
        assert len({self.identity(each).cluster_id for each in voters + learners}) == 1
        for machine in voters + learners:
            await self.write(machine)

    async def check_waiting(self, machines: str, remedy: str) -> None:
        """These machines must stay out of any cluster, and the log must name the remedy."""
        await asyncio.sleep(_QUIET_SECONDS)
        for machine in machines:
            assert self.identity(machine).cluster_id is None, f"{machine} has entered a cluster"
        await self.until(lambda: remedy in self._logged(), f"the log says {remedy!r}", 0.5)
