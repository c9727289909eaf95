"""Raises the cluster's level once every member runs a release that supports the next one.

The level is a version number for how log entries are applied (`keyspace.levels`). The leader looks at what
the connected members report. A disconnected member prevents the change: it may return with an older release.
"""

from __future__ import annotations

import logging

from raftkv.commands.table import CommandTable
from raftkv.group.group import Group
from raftkv.keyspace.levels import encode_level
from raftkv.raft.types import LEVEL
from raftkv.status.node import NodeStatus

log = logging.getLogger(__name__)


def raise_level(group: Group, table: CommandTable, status: NodeStatus) -> None:
    """As the leader, propose a higher level if all members support it. Called once a second.

    On every node, limit the commands that clients can use (`table`) to those that all members support.
    """
    levels = {member.node_id: member.level for member in status.members}
    # Refuse newer commands here, so clients get a clear error. Ignore disconnected members: their release is
    # unknown.
    lowest_known = min(level for level in levels.values() if level)
    table.limit_to(max(status.level, lowest_known), status.held_back_by)
    if not group.is_serving:
        return
    lowest = min(levels.get(node_id, 0) for node_id in group.core.membership.member_ids)
    # The entry may already be in flight. A second one changes nothing.
    if lowest > status.level and group.maybe_propose(encode_level(lowest), LEVEL):
        log.info("all members support level %d, proposing it", lowest)
