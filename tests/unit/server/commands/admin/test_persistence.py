"""SAVE, BGSAVE, BGREWRITEAOF, LASTSAVE, SHUTDOWN."""

from __future__ import annotations

import pytest

from raftkv.engine.status import HealthStatus, SaveStatus
from raftkv.server.resp.replies import SYNTAX_ERROR, Error, Simple
from tests.unit.server.commands.fake_node import FakeNode, FakeSaves, ask, open_session

UNDER_WAY = Error("ERR Background save already in progress")


def saving_node() -> FakeNode:
    """Return a node with a flush in progress."""
    return FakeNode(saves=FakeSaves(SaveStatus(last_time_s=1_700_000_000, under_way_s=0)))


def test_bgsave_only_begins() -> None:
    """redis BGSAVE."""
    node = FakeNode()
    session = open_session(node)
    assert ask(session, "BGSAVE") == Simple("Background saving started")
    assert ask(session, "BGSAVE", "schedule") == Simple("Background saving started")
    assert ask(session, "BGREWRITEAOF") == Simple("Background append only file rewriting started")
    assert node.saves.begun_count == 3


def test_a_flush_under_way_refuses_others_or_lets_them_wait() -> None:
    """redis SAVE, BGSAVE, BGREWRITEAOF while another save is in progress."""
    node = saving_node()
    session = open_session(node)
    assert ask(session, "SAVE") == ask(session, "BGSAVE") == UNDER_WAY
    assert node.saves.begun_count == 0
    assert ask(session, "BGSAVE", "SCHEDULE") == Simple("Background saving scheduled")
    assert ask(session, "BGREWRITEAOF") == Simple("Background append only file rewriting scheduled")
    assert node.saves.begun_count == 2


@pytest.mark.parametrize("line", ["SAVE", "BGSAVE", "BGSAVE SCHEDULE", "BGREWRITEAOF"])
def test_nothing_is_saved_to_a_full_disk(line: str) -> None:
    """BGSAVE replied that it had started, but nothing happened until there was free space."""
    node = FakeNode(health=HealthStatus(is_short_of_space=True))
    assert ask(open_session(node), *line.split()) == Error(
        "ERR this node is short of disk space, nothing was saved"
    )
    assert node.saves.begun_count == 0


def test_lastsave_is_when_the_last_flush_ended() -> None:
    """redis LASTSAVE."""
    assert ask(open_session(saving_node()), "LASTSAVE") == 1_700_000_000


@pytest.mark.parametrize(
    "line", ["SHUTDOWN x", "SHUTDOWN SAVE NOSAVE", "SHUTDOWN ABORT NOW", "BGSAVE x", "BGSAVE SCHEDULE x"]
)
def test_mistakes_are_refused_in_rediss_words(line: str) -> None:
    """The errors of redis 7.0.15."""
    node = FakeNode()
    assert ask(open_session(node), *line.split()) is SYNTAX_ERROR
    assert not node.is_stopping


def test_an_end_can_not_be_called_off() -> None:
    """redis SHUTDOWN ABORT: a node that transfers its leadership can't cancel the shutdown."""
    node = FakeNode()
    session = open_session(node)
    assert ask(session, "SHUTDOWN", "ABORT") == Error("ERR No shutdown in progress.")
    ask(session, "SHUTDOWN")
    refused = ask(session, "SHUTDOWN", "ABORT")
    assert isinstance(refused, Error)
    assert "can't be cancelled" in refused.text
