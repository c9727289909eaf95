"""Raises the cluster's level once every member runs a release that supports the next one.

The level is a version number for the formats of rows and entries (`keyspace.levels`). The leader looks at
what the connected members report. A disconnected member prevents the change: it may return with an older
release.
"""

from __future__ import annotations

import logging

from raftkv.engine.group.group import Group
from raftkv.engine.status import NodeStatus
from raftkv.engine.version import encode_level
from raftkv.raft.types import LEVEL

log = logging.getLogger(__name__)


def raise_level(group: Group, status: NodeStatus) -> None:
    """As the leader, propose a higher level if all members support it. Called once a second."""
    levels = {member.node_id: member.level for member in status.members}
    if not group.is_serving:
        return
    lowest = min(levels.get(node_id, 0) for node_id in group.core.membership.member_ids)
    # The entry may already be in flight. A second one changes nothing.
    if lowest > status.level and group.maybe_propose(encode_level(lowest), LEVEL):
        log.info("all members support level %d, proposing it", lowest)
