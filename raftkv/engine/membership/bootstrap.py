"""Forms a new cluster: its initial members exchange reports over the peer port until all agree.

`bootstrap_protocol` decides on each step. This module asks every peer, answers their questions, saves each
decision before it reports it, and logs what it waits for. A formed node keeps answering. So a member that
crashed half-way can finish, and a member whose directory was emptied learns why it can't take part.
"""

from __future__ import annotations

import asyncio
import logging
import random
from dataclasses import dataclass, replace

from raftkv.engine.membership.bootstrap_protocol import (
    NONCE_BYTES,
    Agree,
    Blocked,
    Decision,
    Form,
    Wait,
    decide,
    decode_report,
    encode_report,
)
from raftkv.engine.storage.directory import DataDir, Identity
from raftkv.engine.transport.handshake import BOOTSTRAP
from raftkv.engine.transport.link import Refused
from raftkv.engine.transport.listener import OnQuestion
from raftkv.engine.transport.sockets import failure_text
from raftkv.engine.transport.transport import Transport
from raftkv.raft.types import ProtocolError

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class BootstrapTiming:
    """Intervals between questions and between log lines."""

    #: Between two questions to a peer. Doubles while nothing changes.
    ask_min_ms: int = 50
    ask_max_ms: int = 1000
    #: Between two log lines. Doubles each time. The first line waits half the minimum.
    log_min_ms: int = 2000
    log_max_ms: int = 60_000


def answers_of_formed(identity: Identity) -> OnQuestion:
    """Return the function that answers bootstrap questions on a formed node."""
    assert identity.cluster_id is not None, "the cluster is not formed yet"
    answer = encode_report(identity)

    def on_question(question: bytes) -> bytes:
        decode_report(question)
        return answer

    return on_question


def open_identity(
    data_dir: DataDir,
    *,
    node_id: int,
    members: tuple[tuple[int, str], ...],
    nonce: bytes,
    cluster_version: int,
) -> Identity:
    """Return the identity in the directory with current addresses, or create one if the directory is new.

    `members` has (node id, "host:peer port") of all members, sorted by id and equal on each. `nonce` is 16
    random bytes, `cluster_version` the newest cluster version that this node knows.

    If the cluster was bootstrapped by other members than the configured ones, the directory is not changed.
    """
    identity = data_dir.identity
    if identity is None:
        assert len(nonce) == NONCE_BYTES, f"the nonce has {len(nonce)} bytes"
        identity = Identity(node_id, members, nonce, cluster_version=cluster_version)
    elif identity.cluster_id is None and not identity.agreed and identity.cluster_version != cluster_version:
        identity = replace(
            identity, members=members, cluster_version=cluster_version
        )  # another release since the last start
    elif identity.members == members:
        return identity
    elif identity.cluster_id is not None and _ids(identity.members) != _ids(members):
        # The log defines the current members. The initial members stay as they were.
        log.info(
            "ignoring the configured members %s: the cluster was bootstrapped by %s, and its log defines"
            " the current members",
            _ids(members),
            _ids(identity.members),
        )
        return identity
    else:
        identity = replace(identity, members=members)
    data_dir.save_identity(identity)
    return identity


async def bootstrap_cluster(
    data_dir: DataDir,
    transport: Transport,
    *,
    random: random.Random,
    how_to_replace: str = "replace the node",
    timing: BootstrapTiming | None = None,
) -> bytes:
    """Form the cluster, however long it takes. Return its id, which is saved by then.

    Call `open_identity` first. Returns at once if the cluster is formed. Afterwards `transport` answers as a
    formed node. `how_to_replace` is advice for the log, from `EngineConfig`. Raises StorageFailure.
    """
    identity = data_dir.identity
    assert identity is not None, "the node has no identity"
    if identity.cluster_id is None:
        bootstrap = _Bootstrap(
            data_dir, identity, transport, random, timing or BootstrapTiming(), how_to_replace
        )
        identity = await bootstrap.run()
    assert identity.cluster_id is not None, "the cluster was not formed"
    transport.answer_questions(BOOTSTRAP, answers_of_formed(identity))
    return identity.cluster_id


def _ids(pairs: tuple[tuple[int, str], ...]) -> str:
    return ", ".join(str(node_id) for node_id, _ in pairs)


class _Bootstrap:
    """One run of the bootstrap protocol, with the peers' reports."""

    def __init__(
        self,
        data_dir: DataDir,
        own: Identity,
        transport: Transport,
        random: random.Random,
        timing: BootstrapTiming,
        how_to_replace: str,
    ) -> None:
        self._how_to_replace = how_to_replace
        self._data_dir = data_dir
        #: The identity that was saved last. Only saved identities are reported to peers.
        self._own = own
        self._transport = transport
        self._random = random
        self._timing = timing
        self._node_id = own.node_id
        self._addresses = {peer: at for peer, at in own.members if peer != self._node_id}
        #: The newest report of each peer.
        self._reports: dict[int, Identity] = {}
        #: node id -> why the last question to it failed; empty if it succeeded.
        self._failures: dict[int, str] = {}
        #: Set when a peer's report has changed.
        self._report_changed = asyncio.Event()
        #: node id -> event that triggers the next question to it at once.
        self._ask_now = {peer: asyncio.Event() for peer in self._addresses}

    async def run(self) -> Identity:
        """Return the identity once the cluster is formed."""
        self._transport.answer_questions(BOOTSTRAP, self._on_question)
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(self._poll_peer(peer)) for peer in self._addresses]
        tasks.append(loop.create_task(self._log_periodically()))
        try:
            while self._own.cluster_id is None:
                if not self._act_on(decide(self._own, self._reports)):
                    await self._report_changed.wait()
                    self._report_changed.clear()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return self._own

    def _act_on(self, decision: Decision) -> bool:
        """Save the next step and return True, or return False if there is nothing to do."""
        if isinstance(decision, Agree):
            self._save(replace(self._own, agreed=decision.agreed, cluster_version=decision.cluster_version))
            log.info("all members have reported, agreeing to form a cluster")
            return True
        if isinstance(decision, Form):
            self._save(replace(self._own, cluster_id=decision.cluster_id))
            log.info("cluster %s is formed", decision.cluster_id.hex())
            return True
        return False

    def _save(self, identity: Identity) -> None:
        self._data_dir.save_identity(identity)
        self._own = identity
        for ask_now in self._ask_now.values():
            ask_now.set()

    def _on_question(self, question: bytes) -> bytes:
        """Answer a peer. Its question contains its own report."""
        self._on_report(decode_report(question))
        return encode_report(self._own)

    def _on_report(self, report: Identity) -> None:
        peer = report.node_id
        if peer not in self._addresses or self._reports.get(peer) == report:
            return
        self._reports[peer] = report
        self._report_changed.set()
        self._ask_now[peer].set()

    async def _poll_peer(self, peer: int) -> None:
        pause_ms = self._timing.ask_min_ms
        while True:
            self._ask_now[peer].clear()
            self._failures[peer] = await self._ask(peer)
            pause_s = pause_ms * self._random.uniform(0.5, 1.0) / 1000
            try:
                async with asyncio.timeout(pause_s):
                    await self._ask_now[peer].wait()
                pause_ms = self._timing.ask_min_ms
            except TimeoutError:
                pause_ms = min(2 * pause_ms, self._timing.ask_max_ms)

    async def _ask(self, peer: int) -> str:
        """Ask one peer. Return why that failed, or an empty text."""
        try:
            report = decode_report(await self._transport.ask(peer, encode_report(self._own)))
        except OSError as error:
            return failure_text(error)
        except (Refused, ProtocolError) as error:
            return str(error)
        if report.node_id != peer:
            return f"the node at this address is node {report.node_id}"
        self._on_report(report)
        return ""

    async def _log_periodically(self) -> None:
        """Log what the node waits for, at growing intervals."""
        pause_ms = self._timing.log_min_ms
        await asyncio.sleep(pause_ms / 2000)
        while True:
            self._log_state()
            await asyncio.sleep(pause_ms / 1000)
            pause_ms = min(2 * pause_ms, self._timing.log_max_ms)

    def _log_state(self) -> None:
        decision = decide(self._own, self._reports)
        if not isinstance(decision, Blocked | Wait):
            return
        level = logging.WARNING if isinstance(decision, Blocked) else logging.INFO
        failures = "".join(
            f"; node {peer} at {self._addresses[peer]}: {failure}"
            for peer, failure in sorted(self._failures.items())
            if failure
        )
        reason = decision.reason
        if isinstance(decision, Blocked) and decision.is_left_out:
            reason += f". If that directory is lost, empty this one again, and {self._how_to_replace}"
        log.log(level, "no cluster yet: %s%s", reason, failures, extra={"event": "no_cluster"})
