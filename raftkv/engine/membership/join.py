"""Joins an empty node to a running cluster: asks the members until it is admitted.

This is the newcomer's side of `admission`. It starts with the configured address and is sent on to the
leader.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

import msgspec

from raftkv.engine.config.addresses import address_to_join, join_address
from raftkv.engine.config.settings import EngineConfig
from raftkv.engine.membership.admission import (
    Admitted,
    Invite,
    InviteAccepted,
    Join,
    Redirect,
    RetryLater,
    decode_answer,
)
from raftkv.engine.storage.directory import DataDir
from raftkv.engine.transport.handshake import (
    ADMISSION,
    INVITE,
    Address,
    RefusalCode,
    check_addresses,
    decode_struct,
)
from raftkv.engine.transport.link import Refused
from raftkv.engine.transport.sockets import failure_text
from raftkv.engine.transport.transport import Transport
from raftkv.engine.version import newest_cluster_version
from raftkv.raft.types import ProtocolError

log = logging.getLogger(__name__)

#: Minimum and maximum seconds between two questions. The pause grows while nothing changes.
_PAUSE_SECONDS: Final = (0.1, 1.0)
#: Seconds after which an unchanged log line is repeated.
_LOG_SECONDS: Final = 10.0

#: (address, question) -> answer. Raises OSError, Refused, ProtocolError.
Ask = Callable[[Address, bytes], Awaitable[bytes]]


class JoinRefused(Exception):
    """The cluster refuses to admit this node."""


async def join_cluster(
    config: EngineConfig, data_dir: DataDir, transport: Transport, *, random: random.Random
) -> bytes:
    """Ask until this node is a member. Save its node id and the cluster's id, and return the latter.

    `transport` must already listen, for invitations. Raises JoinRefused, StorageFailure.
    """
    identity = data_dir.identity
    assert identity is not None, "the node has no identity"
    joining = Joining(
        config,
        nonce=identity.nonce,
        ask=lambda address, question: transport.ask_address(address, question, kind=ADMISSION),
        random=random,
    )
    transport.answer_questions(INVITE, joining.on_invited)
    admitted = await joining.run()
    members = tuple((node_id, join_address(host, port)) for node_id, host, port in admitted.members)
    data_dir.save_identity(
        replace(identity, node_id=admitted.node_id, members=members, cluster_id=admitted.cluster_id)
    )
    log.info("joined cluster %s as node %d", admitted.cluster_id.hex(), admitted.node_id)
    return admitted.cluster_id


class Joining:
    """One attempt to join. It lasts until the node is admitted or refused."""

    def __init__(
        self,
        config: EngineConfig,
        *,
        nonce: bytes,
        ask: Ask,
        random: random.Random,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        """`nonce` identifies the data directory, where it is already saved."""
        own = config.member
        self._join = Join(
            nonce=nonce,
            host=own.host,
            port=own.port,
            peer_host=own.peer_host,
            peer_port=own.peer_port,
            replaces=config.join_in_place_of,
            is_learner=config.join_as_learner,
            cluster_version=newest_cluster_version(),
        )
        self._ask = ask
        self._random = random
        self._sleep = sleep
        self._configured = address_to_join(config.join)
        #: The addresses to ask first and next. None until an invitation, if the node waits for one.
        self._first = self._target = self._configured
        self._invited = asyncio.Event()
        self._logged = ""
        self._logged_time = 0.0

    def on_invited(self, question: bytes) -> bytes:
        """Ask the inviting member from now on. Raises ProtocolError."""
        invite = decode_struct(Invite, question)
        check_addresses((invite.host, invite.peer_port))
        self._first = self._target = (invite.host, invite.peer_port)
        self._join.replaces = invite.replaces
        self._join.is_learner = invite.is_learner
        self._invited.set()
        return msgspec.msgpack.encode(InviteAccepted(self._join.nonce))

    async def run(self) -> Admitted:
        """Ask until this node is a member. Raises JoinRefused."""
        if self._target is None:
            self._log_progress("waiting for an invitation; run `raftkv member add`")
            await self._invited.wait()
        pause = _PAUSE_SECONDS[0]
        was_redirected = False
        while True:
            target = self._target
            assert target is not None, "there is no address to ask"
            answer = await self._ask_once(target)
            if isinstance(answer, Admitted):
                return answer
            self._log_progress(f"{join_address(*target)}: {_describe(answer)}")
            if self._target == target:  # no other member has invited this node meanwhile
                self._target = next_target(answer, target, self._first)
            # Pause after two redirects in a row: they can go in circles while a leader is elected.
            is_redirected = isinstance(answer, Redirect) and self._target != target
            if was_redirected or not is_redirected:
                await self._sleep(pause * self._random.uniform(0.5, 1.0))
                pause = min(2 * pause, _PAUSE_SECONDS[1])
            was_redirected = is_redirected

    async def _ask_once(self, target: Address) -> Admitted | Redirect | RetryLater | str:
        """Ask once. A returned text is the reason why there was no answer."""
        try:
            question = msgspec.msgpack.encode(self._join)
            answer = decode_answer(await self._ask(target, question))
        except OSError as error:
            return failure_text(error)
        except (Refused, ProtocolError) as error:
            refusal = error.refusal if isinstance(error, Refused) else None
            if target == self._configured and refusal is not None and refusal.code is RefusalCode.ITSELF:
                raise JoinRefused("`join` is this node's own address; set it to that of a member") from None
            return str(error)
        if isinstance(answer, Admitted | Redirect | RetryLater):
            return answer
        raise JoinRefused(answer.reason)

    def _log_progress(self, text: str) -> None:
        now = asyncio.get_running_loop().time()
        if text != self._logged or now - self._logged_time >= _LOG_SECONDS:
            self._logged = text
            self._logged_time = now
            log.info("this node is not a member yet: %s", text, extra={"event": "no_cluster"})


def next_target(
    answer: Redirect | RetryLater | str, target: Address, first: Address | None
) -> Address | None:
    """Return the leader that the answer names, or `target` again if it is "later", or else `first`."""
    if isinstance(answer, Redirect) and (answer.host, answer.peer_port) != target:
        return answer.host, answer.peer_port
    return target if isinstance(answer, RetryLater) else first


def _describe(answer: Redirect | RetryLater | str) -> str:
    if isinstance(answer, Redirect):
        return f"redirected to {join_address(answer.host, answer.peer_port)}"
    return answer.reason if isinstance(answer, RetryLater) else answer
