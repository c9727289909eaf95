"""Changes the members of a running cluster with RAFT commands, and shows the progress of new members.

Requests go to the leader, and follow it if it changes. They are repeated until a deadline, as long as a
repetition does no harm.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import hiredis
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from raftkv.admin.connection import (
    Address,
    AdminError,
    Login,
    NodeUnavailable,
    PasswordRefused,
    as_map,
    ask_once,
    encode_request,
)
from raftkv.admin.status import shown
from raftkv.engine.config.addresses import join_address, name_nodes
from raftkv.engine.status import NO_NEWCOMER
from raftkv.engine.transport.resolver import Resolver
from raftkv.raft.reconfiguration import NOT_CAUGHT_UP
from raftkv.server.core.clients.errors import ONLY_LEADER, WAS_REMOVED

#: Interval at which the leader is asked while waiting for something.
POLL_SECONDS = 0.2
#: Longest wait for a reply to RAFT MEMBERS.
_ANSWER_SECONDS = 2.0
#: Longest wait for a node that is to be added. It may be starting, or restarting after its removal.
_START_SECONDS = 10.0
#: Prefixes of errors after which a request is repeated, because it had no effect.
_RETRIED_ERRORS = ("MOVED", "CLUSTERDOWN", "TRYAGAIN", "LOADING")


@dataclass(frozen=True, slots=True)
class MemberRow:
    """One member, as reported by the leader (RAFT MEMBERS)."""

    id: int
    name: str
    #: "leader", "voter", "learner", "staged", "outgoing" or, for a non-member, "stranger".
    role: str
    host: str
    port: int
    peer_port: int
    match_index: int | None
    #: Number of committed entries that it does not have yet.
    lag: int | None
    heard_ms_ago: int | None
    state: str | None
    replaces: int | None
    snapshot_bytes_done: int | None
    snapshot_bytes_total: int | None
    #: 0 in a cluster without shards.
    shard: int = 0

    @property
    def address(self) -> Address:
        return Address(self.host, self.port)

    @property
    def is_voting(self) -> bool:
        """True if the member votes and is not about to leave."""
        return self.role in ("leader", "voter")

    def is_at(self, host: str, port: int, peer_port: int) -> bool:
        """True if the member has this host and one of these ports. With TLS, `self.port` is its TLS port."""
        return self.host.lower() == host.lower() and (self.port == port or self.peer_port == peer_port)

    def as_json(self) -> dict[str, object]:
        """Return the object that `--json` prints."""
        return {key: getattr(self, key) for key in MemberRow.__slots__ if key != "shard" or self.shard}


class Leader:
    """A client of the cluster's current leader."""

    def __init__(
        self,
        address: Address,
        *,
        login: Login,
        timeout_seconds: float,
        others: Sequence[Address] = (),
    ) -> None:
        """`address` is the address of any member. `others` are tried if it can't be reached."""
        self._first = self._address = address
        self._login = login
        self._resolver = Resolver()
        self._timeout_seconds = timeout_seconds
        self._deadline_s = time.monotonic() + timeout_seconds
        #: Addresses of all known members, to try in turn when a node can't be reached.
        self._known: list[Address] = list(others)
        #: The number of the shard, once its members are known. 0 in a cluster without shards.
        self.shard = 0

    async def members(self) -> list[MemberRow]:
        """Ask the leader for the members. Raises NodeUnavailable, or AdminError after the deadline."""
        hops_count = 0
        while True:
            try:
                rows = _rows_of(self._address, await self._ask(_ANSWER_SECONDS, "RAFT", "MEMBERS"))
            except NodeUnavailable as failure:
                await self._try_another(failure)
                continue
            self._known = [row.address for row in rows]
            self.shard = max((row.shard for row in rows), default=0)
            leading = next((row for row in rows if row.role == "leader"), None)
            if leading is None:
                await self._wait_for_leader(rows)
                continue
            if leading.state == "self":
                return rows
            if hops_count:
                await self.pause("no leader is known")
            hops_count += 1
            self._address = leading.address

    async def _wait_for_leader(self, rows: Sequence[MemberRow], /) -> None:
        """Pause after a node has listed no leader. Raises AdminError if that node will never know one."""
        own = next((row for row in rows if row.state == "self"), None)
        if own is not None and own.role == "stranger":
            raise AdminError(f"{self._address} is node {own.id}, which is not a member; use another node")
        await self.pause("no leader is known")

    async def say(self, *words: str) -> int | str | None:
        """Send a request to the leader, repeat it if it had no effect, and return the reply.

        Return None if it is unknown whether it had an effect. Raises NodeUnavailable, AdminError.
        """
        while True:
            try:
                reply = await self._ask(self._seconds_left(), *words)
            except NodeUnavailable as failure:
                if not self._known:
                    raise
                await self._try_another(failure)
                return None
            if isinstance(reply, int | str):
                return reply
            text = str(reply)
            prefix, _, reason = text.partition(" ")
            if prefix == "UNKNOWN":
                return None
            if text.startswith(ONLY_LEADER):
                await self.members()
            elif prefix not in _RETRIED_ERRORS:
                raise AdminError(reason if prefix == "ERR" else text)
            if prefix == "MOVED":
                host, _, port = reason.partition(" ")[2].rpartition(":")
                self._address = Address(host, int(port))
            await self.pause(text)

    async def ask(self, *words: str) -> int | str:
        """Like `say`, but find the leader first, and repeat the request until it is answered."""
        while True:
            await self.members()
            if (reply := await self.say(*words)) is not None:
                return reply
            await self.pause("the leader has not answered")

    async def _ask(self, seconds_max: float, *words: str) -> object:
        (reply,) = await ask_once(
            replace(self._address, tls=self._first.tls),
            encode_request(*words),
            login=self._login,
            seconds_max=seconds_max,
            resolver=self._resolver,
        )
        return reply

    async def _try_another(self, failure: NodeUnavailable) -> None:
        """Switch to another member. Raises `failure` if none is known, or after the deadline."""
        others = [address for address in (self._first, *self._known) if address != self._address]
        if not self._known or not others or self._seconds_left() <= POLL_SECONDS:
            raise failure
        self._address = others[0]
        self._known = [*others[1:], others[0]]
        await asyncio.sleep(POLL_SECONDS)

    async def pause(
        self,
        reason: str = "still in progress; check it with `raftkv member list`",
        *,
        seconds: float = POLL_SECONDS,
    ) -> None:
        """Wait before asking again. Raises AdminError after the deadline."""
        if self._seconds_left() <= POLL_SECONDS:
            raise AdminError(f"not complete after {self._timeout_seconds:g} s: {reason}")
        await asyncio.sleep(seconds)

    def restart_timeout(self) -> None:
        self._deadline_s = time.monotonic() + self._timeout_seconds

    def _seconds_left(self) -> float:
        return max(0.001, self._deadline_s - time.monotonic())


class PatientLeader(Leader):
    """A client of the leader that asks one node after the other until its deadline, even if none runs yet."""

    def __init__(
        self,
        address: Address,
        *,
        login: Login,
        timeout_seconds: float,
        others: Sequence[Address],
        on_wait: Callable[[str], None],
    ) -> None:
        """`on_wait` gets the reason for each pause."""
        super().__init__(address, login=login, timeout_seconds=timeout_seconds, others=others)
        self._candidates = [*others, address]
        self._on_wait = on_wait

    async def pause(self, reason: str = "a change is in progress", *, seconds: float = POLL_SECONDS) -> None:
        self._on_wait(reason)
        await super().pause(reason, seconds=seconds)

    async def _wait_for_leader(self, _rows: Sequence[MemberRow], /) -> None:
        await self._try_another(NodeUnavailable(str(self._address), "knows no leader"))

    async def _try_another(self, failure: NodeUnavailable) -> None:
        if isinstance(failure, PasswordRefused):
            raise failure
        await self.pause(str(failure))
        self._address, *rest = dict.fromkeys(self._candidates + self._known)
        self._candidates = [*rest, self._address]


#: A member's id, or its host, port and peer port.
MemberName = int | tuple[str, int, int]


async def id_of(leader: Leader, name: MemberName) -> int:
    """Return the id of a member. Raises AdminError unless an address belongs to exactly one member."""
    if isinstance(name, int):
        return name
    rows = await leader.members()
    ids = [row.id for row in rows if row.is_at(*name)]
    address = join_address(*name[:2])
    if not ids:
        known = ", ".join(str(row.address) for row in rows)
        raise AdminError(f"no member has the address {address}; the members are at {known}")
    if len(ids) > 1:
        raise AdminError(f"{name_nodes(ids)} have the address {address}; name one of them by its id")
    return ids[0]


#: Called repeatedly with the state of a new member while it catches up.
OnProgress = Callable[[MemberRow], None]


async def add(
    leader: Leader,
    address: Address,
    peer_port: int,
    *,
    on_progress: OnProgress,
    is_learner: bool = False,
    replaced_id: int | None = None,
) -> MemberRow:
    """Add the node at `address`, in place of the voter `replaced_id` if that is given.

    Return once it votes or, as a learner, has caught up, and the replaced member is removed.
    """
    words = ["ADD"] if replaced_id is None else ["REPLACE", str(replaced_id)]
    words += ["LEARNER"] * is_learner + [address.host, str(address.port), "PEERPORT", str(peer_port)]
    started_by_s = time.monotonic() + _START_SECONDS
    node_id = None
    while node_id is None:
        known = {row.id for row in await leader.members()}
        try:
            reply = await leader.say("RAFT", *words)
        except AdminError as refusal:
            if not str(refusal).startswith(NO_NEWCOMER) or time.monotonic() >= started_by_s:
                raise
            await leader.pause(str(refusal))
            continue
        if isinstance(reply, int):
            node_id = reply
            break
        # It is unknown whether the request had an effect.
        for row in await leader.members():
            if row.id not in known and (row.port, row.peer_port) == (address.port, peer_port):
                node_id = row.id
        if node_id is None:
            await leader.pause()
    while True:
        rows = {row.id: row for row in await leader.members()}
        if node_id not in rows:
            raise AdminError(f"node {node_id} was removed while it was catching up")
        row = rows[node_id]
        on_progress(row)
        has_caught_up = row.is_voting or (is_learner and row.state == "replicate" and row.lag == 0)
        if has_caught_up and replaced_id not in rows:
            return row
        await leader.pause()


async def promote(leader: Leader, node_id: int, on_progress: OnProgress) -> MemberRow:
    """Make a learner a voter once it has caught up, and return it. Raises AdminError."""
    while True:
        row = next((row for row in await leader.members() if row.id == node_id), None)
        if row is None:
            raise AdminError(f"node {node_id} is not a member")
        if row.is_voting:
            return row
        on_progress(row)
        if not await maybe_promote(leader, row):
            await leader.pause(f"node {node_id} has not caught up")


async def maybe_promote(leader: Leader, row: MemberRow) -> bool:
    """Promote a learner if it has caught up. Return True if it votes now. Raises AdminError."""
    if row.role != "learner":  # the leader promotes a staged learner by itself
        return False
    try:
        return await leader.say("RAFT", "PROMOTE", str(row.id)) is not None
    except AdminError as refusal:
        if str(refusal).endswith(NOT_CAUGHT_UP):
            return False
        raise


async def remove(leader: Leader, node_id: int) -> bool:
    """Remove a member. Return False if it had been removed before. Raises AdminError."""
    was_asked = False
    while True:
        await leader.members()
        try:
            if await leader.say("RAFT", "REMOVE", str(node_id)) is not None:
                return True
        except AdminError as refusal:
            if str(refusal).endswith(WAS_REMOVED):
                return was_asked
            raise
        was_asked = True
        await leader.pause()


async def transfer(leader: Leader, node_id: int | None) -> int:
    """Transfer leadership, to `node_id` if that is given, and return the new leader's id."""
    before = await leader.members()
    old_id = next(row.id for row in before if row.role == "leader")
    to = () if node_id is None else (str(node_id),)
    reply = await leader.say("RAFT", "TRANSFER", *to)
    if isinstance(reply, int):
        return reply
    # The connection to the old leader was lost, perhaps because of the transfer.
    new_id = next(row.id for row in await leader.members() if row.role == "leader")
    if new_id == node_id or (node_id is None and new_id != old_id):
        return new_id
    raise AdminError(f"the connection was lost during the transfer; node {new_id} is the leader now")


def _rows_of(address: Address, reply: object) -> list[MemberRow]:
    if isinstance(reply, hiredis.ReplyError):
        raise NodeUnavailable(str(address), f"is not a raftkv node or is not ready: {reply}")
    if not isinstance(reply, list):
        raise NodeUnavailable(str(address), "is not a raftkv node")
    keys = MemberRow.__slots__
    try:
        tables: list[dict[str, Any]] = [{"shard": 0} | as_map(each) for each in reply]
        return [MemberRow(**{key: each[key.replace("_", "-")] for key in keys}) for each in tables]
    except (KeyError, TypeError, ValueError) as lack:
        raise NodeUnavailable(str(address), f"runs an incompatible version of raftkv: {lack}") from None


_MB = 1 << 20
#: Without a terminal, a line is written each time that the progress has grown by this many percent.
_PERCENT_STEP = 10


def table_of(rows: Sequence[MemberRow]) -> Table:
    table = Table(box=None, pad_edge=False)
    for column in ("node", "address"):
        table.add_column(column, no_wrap=True)
    table.add_column("role")
    for column in ("match", "behind", "heard ms ago"):
        table.add_column(column, justify="right")
    table.add_column("state")
    for row in rows:
        will_replace = "" if row.replaces is None else f", will replace {row.replaces}"
        state = "" if row.state in ("self", None) else row.state
        table.add_row(
            str(row.id),
            join_address(row.host, row.port),
            row.role + will_replace,
            *(shown(number) for number in (row.match_index, row.lag, row.heard_ms_ago)),
            state if row.snapshot_bytes_done is None else _step_of(row)[0],
            style="bold green" if row.role == "leader" else "red" if row.state == "unreachable" else "",
        )
    return table


def _step_of(row: MemberRow) -> tuple[str, int, int]:
    """Return what a new member is doing, how much of that is done, and the total."""
    done = row.snapshot_bytes_done
    total = row.snapshot_bytes_total
    if done is not None and total:
        return f"snapshot {done / _MB:.1f} of {total / _MB:.1f} MB", done, total
    if done is not None or row.state == "snapshot":
        return "creating a snapshot", 0, 1
    if row.lag is None or row.match_index is None or row.state == "unreachable":
        return "not connected", 0, 1
    text = f"{row.lag} entries behind" if row.lag else "caught up"
    return text, row.match_index, row.match_index + row.lag or 1


@contextlib.contextmanager
def shown_progress(console: Console) -> Iterator[OnProgress]:
    """Show the progress of a new member: as a bar on a terminal, else as lines."""
    progress = Progress(
        TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn(), console=console, transient=True
    )
    task = progress.add_task("", visible=False)
    last_line = ("", 0)

    def on_progress(row: MemberRow) -> None:
        nonlocal last_line
        step, done, total = _step_of(row)
        text = f"node {row.id}: {row.role}, {step}"
        progress.update(task, description=text, total=total, completed=done, visible=True)
        line = (step.partition(" ")[0], 100 * done // total // _PERCENT_STEP)
        if not console.is_terminal and line != last_line:
            last_line = line
            console.print(text, markup=False, highlight=False, soft_wrap=True)

    with progress if console.is_terminal else contextlib.nullcontext():
        yield on_progress
