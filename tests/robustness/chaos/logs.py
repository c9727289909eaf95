"""Damages the end of a stopped node's Raft log, like a crash or like a failing disk.

A write that was torn by a crash leaves the beginning of a record after the last complete one. It was not
reported as durable, so the node has to drop it. A flipped bit in a record that a later mark reports as synced
damages entries that the node may have acknowledged, so it has to refuse to start.

Whole records that are missing at the end are neither: a node can't distinguish them from records that were
never written. raftkv does not protect against disks that lose synced data.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

from raftkv.engine.storage.log.sync_markers import synced_sequence

#: RocksDB's write-ahead log: no record crosses the end of a block. A header has the crc32c, length and type.
_BLOCK_BYTES = 32 << 10
_HEADER_BYTES = 7
_FULL, _FIRST = 1, 2


def newest_log(data_dir: Path) -> Path:
    """Return the write-ahead log that a node has written to last."""
    return max((data_dir / "log").glob("*.log"), key=lambda path: int(path.stem))


def tear(log: Path, source: random.Random) -> int:
    """Append the beginning of a record. Return its length, or 0 if the end is torn already."""
    content = log.read_bytes()
    ends = [pos + _HEADER_BYTES + length for pos, length in _records(content)]
    room = _BLOCK_BYTES - len(content) % _BLOCK_BYTES
    if len(content) != (ends[-1] if ends else 0) or room <= 2 * _HEADER_BYTES:
        return 0
    length = source.randint(2, room - _HEADER_BYTES)
    record = source.randbytes(4) + length.to_bytes(2, "little") + bytes([_FULL]) + source.randbytes(length)
    torn = record[: source.randint(1, len(record) - 1)]
    with log.open("ab") as file:
        file.write(torn)
    return len(torn)


def flip_bit(log: Path, source: random.Random) -> int | None:
    """Flip a bit in the synced part of the log.

    Return its position, or None if no part is known to be synced.
    """
    content = bytearray(log.read_bytes())
    synced = synced_sequence(log)

    def is_synced(record: tuple[int, int]) -> bool:
        pos = record[0] + _HEADER_BYTES
        return (
            content[pos - 1] not in (_FULL, _FIRST)
            or int.from_bytes(content[pos : pos + 8], "little") <= synced
        )

    records = [each for each in takewhile(is_synced, _records(content)) if each[1]]
    if not records:
        return None
    pos, length = source.choice(records)
    place = pos + _HEADER_BYTES + source.randrange(length)
    content[place] ^= 1 << source.randrange(8)
    log.write_bytes(content)
    return place


def _records(content: bytes | bytearray) -> Iterator[tuple[int, int]]:
    """Yield the position of the header and the payload's length of each complete record."""
    pos = 0
    while pos + _HEADER_BYTES <= len(content):
        left = _BLOCK_BYTES - pos % _BLOCK_BYTES
        if left < _HEADER_BYTES:
            pos += left
            continue
        length = int.from_bytes(content[pos + 4 : pos + 6], "little")
        if pos + _HEADER_BYTES + length > len(content):
            return
        yield pos, length
        pos += _HEADER_BYTES + length
