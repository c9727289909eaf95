"""RAFT BACKUP: the accepted requests and their replies."""

from __future__ import annotations

import pytest

from raftkv.engine.snapshots.backups import READ_BYTES_MAX
from raftkv.server.resp.replies import NOT_AN_INTEGER, SYNTAX_ERROR, Error
from tests.unit.server.commands.fake_node import FakeNode, ask, node_status, open_session


def test_a_node_without_a_leader_gives_no_backup_unless_it_may_be_stale() -> None:
    """The node could have been removed long ago. Daily backups of it would then all be the same."""
    node = FakeNode()
    node.look = node_status(leader_id=0)
    session = open_session(node)
    assert ask(session, "RAFT", "BACKUP", "BEGIN") == Error(
        "CLUSTERDOWN this node has no contact to a leader, so its data may be old; use another node"
    )
    assert node.backups.asked == []
    assert ask(session, "RAFT", "BACKUP", "BEGIN", "stale") == b"from the desk"


def test_requests_go_to_the_desk() -> None:
    """`tests.unit.engine.snapshots.test_backups` tests the replies."""
    node = FakeNode()
    session = open_session(node)
    for words in ("BEGIN",), ("read", "1234", "CURRENT", "2", "3"), ("END", "1234"):
        assert ask(session, "RAFT", "backup", *words) == b"from the desk"
    assert node.backups.asked == [("begin",), ("read", b"1234", "CURRENT", 2, 3), ("end", b"1234")]
    assert ask(session, "RAFT", "backup", "END", "1234", "complete") == b"from the desk"
    assert node.backups.asked[3:] == [("complete", b"1234")]


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (("x",), SYNTAX_ERROR),
        (("begin", "x"), SYNTAX_ERROR),
        (("read", "1234", "CURRENT", "0"), SYNTAX_ERROR),
        (("end",), SYNTAX_ERROR),
        (("end", "1234", "x"), SYNTAX_ERROR),
        (("read", "1234", "CURRENT", "x", "1"), NOT_AN_INTEGER),
        (("read", "1234", "CURRENT", "0", "0"), Error(f"ERR length must be between 1 and {READ_BYTES_MAX}")),
        (
            ("read", "1234", "CURRENT", "0", "5000000"),
            Error(f"ERR length must be between 1 and {READ_BYTES_MAX}"),
        ),
    ],
)
def test_what_it_does_not_understand_is_refused(words: tuple[str, ...], error: Error) -> None:
    """Every size has a maximum."""
    assert ask(open_session(), "RAFT", "BACKUP", *words) == error
