"""The cluster's level: a version number for how entries are applied, the same on all replicas.

Replicas stay identical only if each entry has the same effect on all of them, even while their nodes run
different releases. So a release that changes the effect of entries defines a new level: for a new write
command, a new option, a corrected result or another row format. Until that level is in force, the release
applies entries as older releases do.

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

# The limits below determine the effect of entries, so changing one needs a new level.

#: Longest string that a command may build from an existing one. Copying and storing it takes 30 ms on an idle
#: core and ten times as long on a busy machine, which must stay below an election timeout.
STRING_BYTES_MAX: Final = 16 << 20
#: Bytes that the commands of one entry may add to the state without carrying them, as COPY and SETRANGE do.
#: The last such command may exceed it. Without the limit, a thousand commands with 40 kB in the log could
#: take 16 GB on every disk.
MADE_BYTES_MAX: Final = 128 << 20

#: Elements that one write may name, return or store, which it has to hold in memory and may have to sort.
ELEMENTS_MAX: Final = 100_000
#: Size of these elements, and of the pages of a collection that one write changes. Each page counts as 1 KB
#: at least. The work is done in steps, but all its rows go to RocksDB in one write.
CHANGED_BYTES_MAX: Final = 64 << 20
#: Size of the pages and nodes that one write reads, which takes some seconds. All other commands wait for it.
READ_BYTES_MAX: Final = 512 << 20

#: Size of the keys and pages that the commands of one transaction or script write, each time counted anew.
#: They are all in memory until it ends.
TRANSACTION_BYTES_MAX: Final = 128 << 20

#: A removal is recorded for WATCH if the key was set within this many entries.
RECENT_ENTRIES: Final = 4096
#: A write in a transaction counts this fraction of its keys' old values as read.
OLD_VALUE_DIVISOR: Final = 16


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
