"""RAFT BACKUP: the refused requests. `tests.integration.test_backup` makes real backups."""

from __future__ import annotations

import pytest

from raftkv.engine.snapshots.backups import READ_BYTES_MAX
from raftkv.server.core.resp.replies import NOT_AN_INTEGER, SYNTAX_ERROR, Error
from tests.support.driven.cluster import (
    node_without_leader,
    single_node,
)


def test_a_node_without_a_leader_gives_no_backup_unless_it_may_be_stale() -> None:
    """The node could have been removed long ago. Daily backups of it would then all be the same."""
    replies = node_without_leader().ask("RAFT BACKUP BEGIN", "RAFT BACKUP BEGIN stale")
    assert list(map(str, replies)) == [
        "CLUSTERDOWN this node has no contact to a leader, so its data may be old; use another node",
        "ERR this node can't make backups",
    ]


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
    assert str(single_node().ask(f"RAFT BACKUP {' '.join(words)}")[0]) == error.text
