"""An empty node that reaches none of its listed members, and so waits for an invitation."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from raftkv.engine.config.addresses import Member
from raftkv.engine.membership.admission import (
    Admitted,
    Answer,
    Invite,
    InviteAccepted,
    Join,
    Redirect,
    Rejected,
)
from raftkv.engine.transport.handshake import ADMISSION, DIRECTORY, INVITE, Address, decode_struct
from raftkv.engine.version import newest_cluster_version

if TYPE_CHECKING:
    from tests.support.driven.cluster import Cluster


class Newcomer:
    """A node until it is admitted or refused."""

    def __init__(self, cluster: Cluster, member: Member, *, nonce: bytes) -> None:
        self.member = member
        self.nonce = nonce
        #: The last answer of a member.
        self.answered: Answer | None = None
        self._cluster = cluster
        self._target: Address | None = None

    @property
    def address(self) -> Address:
        """The address for other nodes."""
        return self.member.peer_host, self.member.peer_port

    def answer(self, kind: int, question: bytes) -> bytes | str:
        """Answer a question to the peer port."""
        if kind == DIRECTORY:
            return self.nonce
        if kind != INVITE:
            return "this kind is not answered"
        invite = decode_struct(Invite, question)
        self._target = (invite.host, invite.peer_port)
        return msgspec.msgpack.encode(InviteAccepted(self.nonce))

    def tick(self) -> None:
        """After an invitation, ask a member to be admitted."""
        target = self._target
        if target is None or isinstance(self.answered, Rejected):
            return
        own = self.member
        join = Join(
            self.nonce,
            own.host,
            own.port,
            own.peer_host,
            own.peer_port,
            newest_cluster_version(),
        )
        said = self._cluster.answer_at(target, ADMISSION, msgspec.msgpack.encode(join))
        if isinstance(said, str):
            return
        self.answered = decode_struct(Answer, said)
        if isinstance(self.answered, Redirect):
            self._target = (self.answered.host, self.answered.peer_port)
        elif isinstance(self.answered, Admitted):
            self._cluster.admit(self, self.answered)
