"""What clients need to know of other shards. The sharding feature implements it, and so does `SingleGroup`.

The core knows only which slots its own group serves; see `keyspace.ownership`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from raftkv.server.resp.replies import Error, Reply
from raftkv.server.session.session import Session


class OtherShards(Protocol):
    """Sends clients to the shard that serves a slot, and keeps users and settings equal on all shards."""

    @property
    def awaits_first_copy(self) -> bool:
        """True in a new shard, until this node has stored the users and settings of shard 1."""

    def redirect(self, session: Session, slot: int) -> Error | None:
        """Return MOVED if another shard serves a slot, or another error if the slot has no known owner.

        Return None if the request stays in this shard.
        """

    def redirect_refused(
        self, session: Session, replies: Sequence[Reply], deliver: Callable[[list[Reply]], None]
    ) -> Sequence[Reply] | None:
        """Return the replies, with MOVED in place of each `not_served`.

        Return None if one of the slots is being handed over. `deliver` then gets the replies later.
        """


class SingleGroup:
    """The `OtherShards` of a server without the sharding feature."""

    awaits_first_copy = False

    def redirect(self, _session: Session, _slot: int) -> Error | None:
        return None

    def redirect_refused(
        self, _session: Session, replies: Sequence[Reply], _deliver: Callable[[list[Reply]], None]
    ) -> Sequence[Reply]:
        return replies
