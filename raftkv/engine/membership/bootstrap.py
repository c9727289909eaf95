"""Takes an empty node into a cluster: it bootstraps one with the listed nodes, or joins theirs.

`bootstrap_protocol` decides on each step. This module asks the listed nodes for their reports, answers their
questions, saves each decision before it reports it, and says what it waits for. A member keeps answering. So
a node that crashed half-way can finish, and an empty node learns that the cluster exists.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from raftkv.engine.config.addresses import join_address, split_address
from raftkv.engine.config.settings import EngineConfig
from raftkv.engine.membership.bootstrap_protocol import (
    NONCE_BYTES,
    Agree,
    Blocked,
    Bootstrap,
    Choose,
    JoinCluster,
    Restore,
    decide,
    decide_restore,
    decode_report,
    encode_report,
)
from raftkv.engine.membership.join import Joining, WaitLog, admitted_identity
from raftkv.engine.storage.directory import NO_ID, DataDir, Identity
from raftkv.engine.storage.errors import DataDirRefused
from raftkv.engine.transport.handshake import BOOTSTRAP, Address, Hello, Refused
from raftkv.engine.transport.listener import RequestHandler
from raftkv.engine.transport.sockets import failure_text
from raftkv.engine.transport.transport import Transport
from raftkv.engine.version import own_cluster_version
from raftkv.raft.membership import MEMBERS_MAX
from raftkv.raft.types import ProtocolError

log = logging.getLogger(__name__)

#: Minimum and maximum seconds between two questions to a node. The pause doubles while nothing changes.
_PAUSE_SECONDS: Final = (0.05, 1.0)
#: Maximum seconds that a starting node waits for an optional answer, since the other node may be down.
_TIMEOUT_SECONDS: Final = 1.0


def bootstrap_handler_of(identity: Identity) -> RequestHandler:
    """Return the function that answers bootstrap questions on a formed node."""
    assert identity.cluster_id is not None, "the cluster is not formed yet"
    answer = encode_report(identity)

    def on_request(body: bytes) -> bytes:
        decode_report(body)
        return answer

    return on_request


def open_identity(data_dir: DataDir, config: EngineConfig, *, nonce: bytes) -> Identity:
    """Return the identity in the directory. A new directory gets one, with the 16 random bytes of `nonce`.

    The identity follows the setting `members` until the node has a cluster. Raises StorageFailure, and
    DataDirRefused if `node_id` is set, and the directory is that of another initial member.
    """
    identity = data_dir.identity or Identity(NO_ID, (), nonce)
    if identity.agreed and config.other_members and config.node_id not in (NO_ID, identity.node_id):
        raise DataDirRefused(
            data_dir.path, f"it belongs to node {identity.node_id}, not to node {config.node_id}"
        )
    if identity.cluster_id is not None:
        return identity
    members = tuple((member.node_id, member.peer_address) for member in config.members)
    identity = replace(identity, members=members)
    if not identity.agreed:
        cluster_version = own_cluster_version(config.cluster_version_max)
        identity = replace(identity, node_id=config.member.node_id, cluster_version=cluster_version)
    if identity != data_dir.identity:
        data_dir.save_identity(identity)
    return identity


async def become_member(
    config: EngineConfig,
    data_dir: DataDir,
    transport: Transport,
    *,
    random: random.Random,
    on_waiting: Callable[[str], None],
) -> Identity:
    """Bootstrap or join a cluster unless the directory has one, however long it takes. Return the identity.

    Call `open_identity` first. `transport` must listen, and answers as a member afterwards. `on_waiting` gets
    the reason whenever the node waits for others. Raises StorageFailure.
    """
    identity = data_dir.identity
    assert identity is not None, "the node has no identity"
    if identity.cluster_id is None:
        identity = await _EmptyNode(config, data_dir, transport, random, WaitLog(on_waiting)).run()
    # The file keeps the address of the admission; see `Hello.origin`. Reports have the current one.
    members = dict(identity.members) | {identity.node_id: config.member.peer_address}
    report = replace(identity, members=tuple(sorted(members.items())))
    transport.register_handler(BOOTSTRAP, bootstrap_handler_of(report))
    return identity


async def agree_on_restore(
    survey: Survey,
    choose: Callable[[int | None], Awaitable[tuple[int, bytes] | None]],
    *,
    wants_newest: bool,
    on_waiting: Callable[[str], None],
) -> bool:
    """Wait until this empty node may restore the entry that it chose last. Return False if it must not.

    `choose` gets `Choose.index`. It returns the entry's index and its value for `Identity.restored`, or None
    if there is nothing to restore. Its exceptions pass through. Keep `survey` open during the restore, so
    that slower nodes learn the choice.
    """
    while not survey.seen_cluster_id:
        survey.changed.clear()
        decision = decide_restore(survey.own, survey.listed_reports(), wants_newest=wants_newest)
        if isinstance(decision, Restore):
            return True
        if isinstance(decision, Choose):
            chosen = await choose(decision.index)
            if chosen is None:
                break
            index, restored = chosen
            survey.report(replace(survey.own, restoring=index, restored=restored))
        else:
            on_waiting(decision.reason + survey.failures_text())
            await _wait(survey.changed, _PAUSE_SECONDS[1])
    return False


class _EmptyNode:
    """A node without a cluster. It reports only identities that it has saved."""

    def __init__(
        self,
        config: EngineConfig,
        data_dir: DataDir,
        transport: Transport,
        random: random.Random,
        wait_log: WaitLog,
    ) -> None:
        assert data_dir.identity is not None, "the node has no identity"
        self._data_dir = data_dir
        self._survey = Survey(config, data_dir.identity, transport, random)
        self._wait_log = wait_log
        #: Saved only with the admission. If the node asked with its saved nonce, a copy of the waiting
        #: directory could later get the same id, without that id's votes and entries.
        self._join_nonce = random.randbytes(NONCE_BYTES)
        self._joining = Joining(
            config,
            transport,
            nonce=self._join_nonce,
            random=random,
            wait_log=wait_log,
            on_invited=self._survey.start_polling,
        )

    async def run(self) -> Identity:
        """Return the saved identity once it has a cluster."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _TIMEOUT_SECONDS
        async with self._survey as survey:
            while survey.own.cluster_id is None:
                await self._take_step(may_join=survey.has_polled_all or loop.time() >= deadline)
        return survey.own

    async def _take_step(self, *, may_join: bool) -> None:
        """Carry out one decision of `decide`.

        `may_join` is False until all listed nodes have had time to answer: they may be in different clusters.
        """
        survey = self._survey
        survey.changed.clear()
        # A restore is the operator's order to bootstrap, even if nodes of the old cluster still run.
        if survey.seen_cluster_id and not (
            survey.own.seen_cluster_id or survey.own.agreed or survey.own.restored
        ):
            self._save(replace(survey.own, seen_cluster_id=survey.seen_cluster_id))
        own = survey.own
        decision = decide(own, survey.listed_reports(), survey.unlisted_reports())
        if isinstance(decision, Agree):
            self._save(replace(own, agreed=decision.agreed, cluster_version=decision.cluster_version))
            log.info("all members have reported, agreeing to form a cluster")
        elif isinstance(decision, Bootstrap):
            self._save(replace(own, cluster_id=decision.cluster_id))
            log.info("cluster %s is formed", decision.cluster_id.hex())
        elif not isinstance(decision, JoinCluster):
            level = logging.WARNING if isinstance(decision, Blocked) else logging.INFO
            self._wait_log.note(decision.reason + survey.failures_text(), level)
            await _wait(survey.changed, _PAUSE_SECONDS[1])
        elif may_join:
            if admitted := await self._joining.attempt(decision.cluster_id, survey.member_addresses()):
                self._save(admitted_identity(self._join_nonce, admitted))
        else:
            await _wait(survey.changed, _PAUSE_SECONDS[0])

    def _save(self, identity: Identity) -> None:
        self._data_dir.save_identity(identity)
        self._survey.report(identity)


class Survey:
    """Exchanges reports with the other nodes while its context lasts. It knows them by "host:peer port"."""

    def __init__(
        self, config: EngineConfig, own: Identity, transport: Transport, random: random.Random
    ) -> None:
        #: This node's report.
        self.own = own
        #: The id of a cluster that has answered or dialed this node.
        self.seen_cluster_id = b""
        #: Set when there may be something new to decide on.
        self.changed = asyncio.Event()
        self._own_address = (config.member.peer_host, config.member.peer_port)
        self._transport = transport
        self._random = random
        #: address -> id in `members`, for the other listed nodes.
        self._listed = {address: node_id for node_id, address in own.members if node_id != own.node_id}
        #: The newest report of each node.
        self._reports: dict[str, Identity] = {}
        #: Why the last question to a node failed; empty if it succeeded.
        self._failures: dict[str, str] = {}
        #: For each node that is asked regularly: the event that triggers the next question at once.
        self._ask_now: dict[str, asyncio.Event] = {}
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Survey:
        self._transport.register_handler(BOOTSTRAP, self._on_request)
        self._transport.report_early_hellos(self._on_hello)
        for address in self._listed:
            self.start_polling(split_address(address))
        return self

    async def __aexit__(self, *_exception: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    @property
    def has_polled_all(self) -> bool:
        """True once a question to each listed node has succeeded or failed."""
        return self._failures.keys() >= self._listed.keys()

    def listed_reports(self) -> dict[int, Identity]:
        """Return the reports of the listed nodes, by their ids in `members`."""
        return {self._listed[at]: report for at, report in self._reports.items() if at in self._listed}

    def unlisted_reports(self) -> list[Identity]:
        """Return the reports of other nodes, which have invited this one."""
        return [report for at, report in self._reports.items() if at not in self._listed]

    def member_addresses(self) -> list[Address]:
        """Return the addresses of the nodes that belong to a cluster."""
        return [split_address(at) for at, report in self._reports.items() if report.cluster_id]

    def failures_text(self) -> str:
        """Return why nodes do not answer, as a suffix for the reason of a wait."""
        return "".join(f"; {at}: {text}" for at, text in sorted(self._failures.items()) if text)

    def report(self, own: Identity) -> None:
        """Replace this node's report, and send it to the other nodes."""
        self.own = own
        for ask_now in self._ask_now.values():
            ask_now.set()

    def _on_hello(self, hello: Hello) -> None:
        """Note that a cluster has a member at this node's address. That is no invitation to join it."""
        if hello.dialed == self._own_address:
            self.seen_cluster_id = hello.sender.cluster_id
            self.changed.set()

    def _on_request(self, body: bytes) -> bytes:
        """Answer another empty node. Its question contains its own report."""
        report = decode_report(body)
        if report.peer_address in self._listed:
            self._on_report(report.peer_address, report)
        return encode_report(self.own)

    def _on_report(self, address: str, report: Identity) -> None:
        if self._reports.get(address) != report:
            self._reports[address] = report
            self.seen_cluster_id = report.cluster_id or self.seen_cluster_id
            self.changed.set()
            self._ask_now[address].set()

    def start_polling(self, peer: Address) -> None:
        """Ask this node for its report regularly, also if it is not listed."""
        address = join_address(*peer)
        has_space = len(self._ask_now) < len(self._listed) + MEMBERS_MAX
        if address not in self._ask_now and has_space and self.own.cluster_id is None:
            self._ask_now[address] = asyncio.Event()
            self._tasks.append(asyncio.create_task(self._poll_forever(address)))

    async def _poll_forever(self, address: str) -> None:
        ask_now = self._ask_now[address]
        pause = _PAUSE_SECONDS[0]
        while True:
            ask_now.clear()
            failure = self._failures[address] = await self._ask(address)
            if failure and address in self._reports and self._reports[address].cluster_id:
                del self._reports[address]  # only a cluster that answers can be joined
            self.changed.set()
            await _wait(ask_now, pause * self._random.uniform(0.5, 1.0))
            pause = _PAUSE_SECONDS[0] if ask_now.is_set() else min(2 * pause, _PAUSE_SECONDS[1])

    async def _ask(self, address: str) -> str:
        """Ask one node for its report. Return why that failed, or an empty text."""
        try:
            answer = await self._transport.request_from(split_address(address), encode_report(self.own))
            report = decode_report(answer)
        except (OSError, Refused, ProtocolError) as error:
            return failure_text(error)
        if _is_from_elsewhere(report, address):
            found = f"announces {report.peer_address!r}" if report.peer_address else "does not list itself"
            return f"the node there {found}; `members` must have the addresses that the nodes announce"
        self._on_report(address, report)
        return ""


def _is_from_elsewhere(report: Identity, asked: str) -> bool:
    """True if a node with another address has answered. An outdated name can lead into another cluster."""
    return report.peer_address != asked


async def _wait(event: asyncio.Event, seconds: float) -> None:
    """Wait for an event, but at most for this time."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
