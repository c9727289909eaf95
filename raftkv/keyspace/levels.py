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

#: The level of a state without a level row: commands and options as in the first release.
FIRST_LEVEL: Final = 1

#: From this level on, `STRING_BYTES_MAX`, `MADE_BYTES_MAX` and `table.KEYS_MAX` limit what commands may do.
LIMITED_LEVEL: Final = 2

#: Longest string that a command may build from an existing one. Copying and storing it takes 30 ms on an idle
#: core and ten times as long on a busy machine, which must stay below an election timeout.
STRING_BYTES_MAX: Final = 16 << 20
#: Bytes that the commands of one entry may add to the state without carrying them, as COPY and SETRANGE do.
#: The last such command may exceed it. Without the limit, a thousand commands with 40 kB in the log could
#: take 16 GB on every disk.
MADE_BYTES_MAX: Final = 128 << 20
#: STRING_BYTES_MAX for levels below LIMITED_LEVEL (the default of redis proto-max-bulk-len).
_EARLY_STRING_BYTES_MAX: Final = 512 << 20

#: This level adds hashes, lists, sets and sorted sets.
COLLECTIONS_LEVEL: Final = 3
#: Elements that one write may name, return or store, which it has to hold in memory and may have to sort.
ELEMENTS_MAX: Final = 100_000
#: Size of these elements, and of the pages of a collection that one write changes. Each page counts as 1 KB
#: at least. The work is done in steps, but all its rows go to RocksDB in one write.
CHANGED_BYTES_MAX: Final = 64 << 20
#: Size of the pages and nodes that one write reads, which takes some seconds. All other commands wait for it.
READ_BYTES_MAX: Final = 512 << 20

#: This level adds transactions, blocking pops and scripts.
TRANSACTIONS_LEVEL: Final = 4
#: Size of the keys and pages that the commands of one transaction or script write, each time counted anew.
#: They are all in memory until it ends.
TRANSACTION_BYTES_MAX: Final = 128 << 20

#: This level adds streams, functions, users, keyspace notifications, and the writes on bitmaps, HyperLogLogs
#: and positions. It also adds SORT, RESTORE, DELEX, and SET with IFEQ or IFNE. From this level on, APPEND and
#: SETRANGE cut long strings into pieces (see `pieces`), and undone writes count in a transaction.
#: Repeated options are limited by `table.OPTIONS_MAX`. Transactions may have size limits.
STREAMS_LEVEL: Final = 5
#: The same level changes the pages of collections. A write to a small part of a large hash, set or sorted set
#: uses `Tree.patch`, and a sorted set flushes its page after each long member. Both affect where pages are
#: cut. With `Tree.patch`, SPOP with a count also draws different members. New long separators count towards
#: `CHANGED_BYTES_MAX`.
PATCH_LEVEL: Final = 5
#: From STREAMS_LEVEL on, a removal is recorded for WATCH if the key was set within this many entries.
RECENT_ENTRIES: Final = 4096
#: From STREAMS_LEVEL on, a write in a transaction counts this fraction of its keys' old values as read.
OLD_VALUE_DIVISOR: Final = 16

#: All levels that this release knows, each with the first release that knew it.
RELEASES: Final = MappingProxyType({1: "0.1.0", 2: "0.2.0", 3: "0.3.0", 4: "0.4.0", 5: "0.5.0"})


class UnknownLevel(Exception):
    """The cluster's level is newer than this release, which therefore can't apply its entries."""

    def __init__(self, level: int, release: str) -> None:
        super().__init__(
            f"the cluster is at level {level}, which needs raftkv {release} or newer; this is raftkv"
            f" {__version__}, which knows levels up to {newest_level()}"
        )
        self.level = level
        self.release = release


def string_bytes_max(level: int) -> int:
    """Return the length limit for strings that a command builds from existing ones."""
    return _EARLY_STRING_BYTES_MAX if level < LIMITED_LEVEL else STRING_BYTES_MAX


def newest_level() -> int:
    """Return the newest level that this release knows."""
    return max(RELEASES)


def own_level(level_max: int) -> int:
    """Return the level that a node reports to its peers, given its setting `cluster_level_max`."""
    return min(newest_level(), level_max)


def encode_level(level: int) -> bytes:
    """Return the payload of the entry that raises the level in force to `level`."""
    return level.to_bytes(2, "big") + RELEASES[level].encode()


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
