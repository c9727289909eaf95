"""A node that joins: the nodes that it asks, its pauses, and the end of its attempts."""

from __future__ import annotations

import asyncio
import random

import msgspec
import pytest

from raftkv.engine.membership.admission import (
    Admitted,
    Answer,
    Invite,
    InviteAccepted,
    Join,
    Redirect,
    Rejected,
    RetryLater,
)
from raftkv.engine.membership.join import Joining, JoinRefused
from raftkv.engine.transport.handshake import Address, PeerRefusal, RefusalCode
from raftkv.engine.transport.link import Refused
from raftkv.raft.types import ProtocolError
from raftkv.server.core.config.settings import ServerConfig

FIRST = ("first", 17001)
SECOND = ("second", 17002)
THIRD = ("third", 17003)
CLUSTER_ID = b"c" * 16
ADMITTED = Admitted(4, CLUSTER_ID, [])
NOBODY_LEADS = RetryLater("nobody leads")


def to(address: Address) -> Redirect:
    return Redirect(*address)


class ScriptedJoin:
    """Returns the replies that the test gives, and records the asked addresses and the pauses."""

    def __init__(self, *answers: Answer | Exception, join: str = "first:7001") -> None:
        self.events: list[Address | str] = []
        self.joins: list[Join] = []
        self._answers = list(answers)
        config = ServerConfig(port=7009, join=join)
        self.joining = Joining(
            config, nonce=b"nonce", ask=self._ask, random=random.Random(1), sleep=self._sleep
        )

    def run(self) -> Admitted:
        return asyncio.run(self.joining.run())

    def invite(self, invite: Invite) -> None:
        answer = self.joining.on_invited(msgspec.msgpack.encode(invite))
        assert msgspec.msgpack.decode(answer, type=InviteAccepted) == InviteAccepted(b"nonce")

    async def _ask(self, address: Address, question: bytes) -> bytes:
        self.events.append(address)
        self.joins.append(msgspec.msgpack.decode(question, type=Join))
        answer = self._answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return msgspec.msgpack.encode(answer)

    async def _sleep(self, seconds: float) -> None:
        assert 0.05 <= seconds <= 1.0
        self.events.append("pause")
        await asyncio.sleep(0)


def test_who_is_admitted_has_asked_once() -> None:
    script = ScriptedJoin(ADMITTED)
    assert script.run() == ADMITTED
    assert script.events == [FIRST]


def test_it_goes_at_once_where_it_is_sent() -> None:
    script = ScriptedJoin(to(SECOND), ADMITTED)
    script.run()
    assert script.events == [FIRST, SECOND]


def test_who_is_sent_back_and_forth_takes_its_time() -> None:
    """Two nodes that each believe the other to be the leader."""
    script = ScriptedJoin(to(SECOND), to(FIRST), to(SECOND), ADMITTED)
    script.run()
    assert script.events == [FIRST, SECOND, "pause", FIRST, "pause", SECOND]


def test_who_is_sent_to_whom_it_has_asked_begins_again_after_a_pause() -> None:
    script = ScriptedJoin(to(SECOND), to(SECOND), ADMITTED)
    script.run()
    assert script.events == [FIRST, SECOND, "pause", FIRST]


def test_the_leader_is_asked_until_it_is_done() -> None:
    script = ScriptedJoin(to(SECOND), NOBODY_LEADS, NOBODY_LEADS, ADMITTED)
    script.run()
    assert script.events == [FIRST, SECOND, "pause", SECOND, "pause", SECOND]


@pytest.mark.parametrize("failure", [ConnectionRefusedError("refused"), ProtocolError("garbage")])
def test_who_finds_nobody_begins_again_with_the_first(failure: Exception) -> None:
    script = ScriptedJoin(to(SECOND), failure, to(THIRD), ADMITTED)
    script.run()
    assert script.events == [FIRST, SECOND, "pause", FIRST, THIRD]


@pytest.mark.parametrize(
    "answer",
    [
        Admitted(0, CLUSTER_ID, []),
        Admitted(1 << 32, CLUSTER_ID, []),
        Admitted(4, b"cluster", []),
        Admitted(4, CLUSTER_ID, [(1, "first", 99999)]),
        Redirect("line\nbreak", 17002),
    ],
)
def test_an_impossible_answer_is_not_believed(answer: Answer) -> None:
    """Otherwise it would be saved in the data directory, and no start would succeed."""
    script = ScriptedJoin(answer, ADMITTED)
    assert script.run() == ADMITTED
    assert script.events == [FIRST, "pause", FIRST]


def test_an_invitation_to_an_impossible_address_is_an_error() -> None:
    script = ScriptedJoin(join="invitation")
    with pytest.raises(ProtocolError, match="invalid address"):
        script.invite(Invite("second", 99999))


def test_a_reason_is_made_printable_for_the_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    ScriptedJoin(RetryLater("no leader\nCRITICAL"), ADMITTED).run()
    assert "this node is not a member yet: first:17001: no leader?CRITICAL" in caplog.messages


def test_a_refusal_is_the_end() -> None:
    script = ScriptedJoin(Rejected("the password is wrong"))
    with pytest.raises(JoinRefused, match="the password is wrong"):
        script.run()


def test_a_node_that_is_told_to_join_itself_refuses() -> None:
    """For any host name. A redirection to itself is temporary, because the leader had that address before."""
    itself = Refused("refused", PeerRefusal("", RefusalCode.ITSELF))
    with pytest.raises(JoinRefused, match="is this node's own address"):
        ScriptedJoin(itself).run()
    script = ScriptedJoin(to(SECOND), itself, ADMITTED)
    script.run()
    assert script.events == [FIRST, SECOND, "pause", FIRST]


def test_who_waits_for_an_invitation_asks_nobody_before() -> None:
    """It then asks for the role in the invitation."""

    async def body() -> None:
        running = asyncio.ensure_future(script.joining.run())
        await asyncio.sleep(0)
        assert script.events == []
        script.invite(Invite(*SECOND, replaces=3, is_learner=True))
        await running

    script = ScriptedJoin(ADMITTED, join="invitation")
    asyncio.run(body())
    (join,) = script.joins
    assert script.events == [SECOND]
    assert (join.replaces, join.is_learner, join.nonce) == (3, True, b"nonce")


def test_another_invitation_takes_the_place_of_the_first() -> None:
    """The member that sent the first one may be down."""
    script = ScriptedJoin(NOBODY_LEADS, NOBODY_LEADS, ADMITTED)
    script.invite(Invite(*SECOND))

    async def body() -> None:
        task = asyncio.ensure_future(script.joining.run())
        await asyncio.sleep(0)
        script.invite(Invite(*THIRD))
        await task

    asyncio.run(body())
    assert script.events[0] == SECOND
    assert script.events[-1] == THIRD
