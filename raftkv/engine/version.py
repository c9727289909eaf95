"""The cluster's level: a version number for the formats of rows, entries and forwarded commands.

A release that changes one of these formats defines a new level, and keeps writing the older format until that
level is in force. A new command or a corrected reply needs no level, because only the leader runs commands.

The level in force is part of the replicated state. A LEVEL entry raises it once every member runs a release
that knows the new level. It never falls. The entry's payload and the state's row have the same format:

    +-------+----------------------------------------------- ... -+
    | level | the first release that knows this level, in UTF-8   |
    | 2     |                                                     |
    +-------+----------------------------------------------- ... -+
"""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

from raftkv import __version__

#: The level of a state without a level row.
FIRST_LEVEL: Final = 1
#: All levels that this release knows, each with the first release that knew it.
RELEASES: Final = MappingProxyType({FIRST_LEVEL: "0.1.0"})


class UnknownLevel(Exception):
    """The cluster's level is newer than this release, which therefore can't apply its entries."""

    def __init__(self, level: int, release: str) -> None:
        super().__init__(
            f"the cluster is at level {level}, which needs raftkv {release} or newer; this is raftkv"
            f" {__version__}, which knows levels up to {newest_level()}"
        )
        self.level = level
        self.release = release


def release_of(level: int) -> str:
    """Return the first release that knows a level. This release must know it too."""
    return RELEASES[level]


def newest_level() -> int:
    """Return the newest level that this release knows."""
    return max(RELEASES)


def own_level(level_max: int) -> int:
    """Return the level that a node reports to its peers, given its setting `cluster_level_max`."""
    return min(newest_level(), level_max)


def encode_level(level: int) -> bytes:
    """Return the payload of the entry that raises the level in force to `level`."""
    return level.to_bytes(2, "big") + release_of(level).encode()


def decode_level(payload: bytes | None) -> int:
    """Return the level in an entry's payload or in the state's row, which is None if the row is missing.

    Raises UnknownLevel. Nodes check for that in `DataDir.prepare_level`, before they store the entry or row.
    """
    if payload is None:
        return FIRST_LEVEL
    level = int.from_bytes(payload[:2], "big")
    if level > newest_level():
        raise UnknownLevel(level, payload[2:].decode(errors="replace"))
    return level
