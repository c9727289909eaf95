"""Sync markers record how far RocksDB's write-ahead log was synced. They tell damage from a crash.

After a crash the end of the log may be cut off, or have zeros where pages were never written. RocksDB
recovers the writes before the first record that isn't whole. That is correct if only unsynced records are
lost. If synced records are lost too, which this node may have acknowledged, the log is damaged.

So a moment after a sync, a marker is written to the log: "everything up to this sequence number was synced".
If RocksDB recovers less than a marker says, the log is damaged.

Guarantee: a crash or loss of power never makes a log count as damaged, whatever clients store, and whichever
of the unsynced pages reached the disk. There is one exception. If zeros begin exactly at a record and end
with their block, and another record begins there, RocksDB goes on after the zeros and loses entries.

Damage to synced records is noticed if a later marker exists and can still be found. Two cases are not
covered: records that were synced in the last tenth of a second before a crash, and a damaged header at the
start of the file's last block, if a record continues there.

A marker is the deletion of a row that never existed, so it is invisible to readers of the database.
Markers are searched only where the headers say that a record begins, never in data from clients:

    a file is blocks of 32 KB, of which the last one may be shorter; no record crosses a block's end
    +------------------+--------+------+------------ ... -+
    | masked crc32c of | length | type | payload          |      all little-endian
    | type and payload | 2      | 1    | length           |      type: 1 full, 2 first, 3 middle, 4 last
    | 4                |        |      |                  |
    +------------------+--------+------+------------ ... -+
    payload of a full record: one batch of rows
    +-----------------+-------+-----------------------------------------------------------+ ...
    | sequence number | count | operation  | key length, key | value length, value, but  |
    | 8               | 4     | 0 deletion | varint          | not for a deletion        |
    +-----------------+-------+-----------------------------------------------------------+ ...
"""

from __future__ import annotations

import struct
from pathlib import Path

_BLOCK_BYTES = 32 << 10
_HEADER = struct.Struct("<IHB")
_FULL = 1
_BATCH = struct.Struct("<QI")
_DELETION = 0
_SEQUENCE_MAX = (1 << 64) - 1
#: No group has this id, so no row has such a key.
_KEY_PREFIX = b"\xff\xff\xff\xff"
_KEY = struct.Struct(">4sQ")
#: Payload of a marker, between the sequence number of the marker itself and the one up to which all was
#: synced.
_MARKER = struct.pack("<IBB", 1, _DELETION, _KEY.size) + _KEY_PREFIX


def marker_key(sequence: int) -> bytes:
    """Return the key whose deletion marks everything up to this sequence number as synced."""
    return _KEY.pack(_KEY_PREFIX, sequence)


def synced_sequence(path: Path) -> int:
    """Return the highest sequence number that a marker in this write-ahead log file contains, or 0.

    Raises OSError.
    """
    newest = 0
    with open(path, "rb") as file:
        while block := file.read(_BLOCK_BYTES):
            is_last = not file.peek(1)
            pos = 0
            while pos + _HEADER.size <= len(block):
                _, length, kind = _HEADER.unpack_from(block, pos)
                start = pos + _HEADER.size
                end = start + length
                if is_last and (pos or kind == _FULL):  # a batch begins here
                    kind = _FULL
                    end = _end_of_record(block, start, end)
                if not kind:
                    break
                if kind == _FULL and block[start + 8 : end - 8] == _MARKER:
                    newest = max(newest, int.from_bytes(block[end - 8 : end], "big"))
                pos = end
    return newest


def _end_of_record(block: bytes, start: int, end: int) -> int:
    """Return where the batch at `start` ends: at `end`, as its header says, unless the header is damaged.

    The header is damaged if it says 0, or if the next batch begins after the batch's rows, not at `end`.
    """
    if end == start:
        return _end_of_batch(block, start)
    if start + _BATCH.size <= len(block):
        sequence, count = _BATCH.unpack_from(block, start)
        following = (sequence + count & _SEQUENCE_MAX).to_bytes(8, "little")
        for possible in (end, _end_of_batch(block, start)):
            if block.startswith(following, possible + _HEADER.size):
                return possible
    return end


def _end_of_batch(block: bytes, pos: int) -> int:
    """Return where the batch at `pos` ends, by the lengths of its rows; the block's end if it isn't whole."""
    try:
        _, count = _BATCH.unpack_from(block, pos)
        pos += _BATCH.size
        for _ in range(count):
            lengths_count = 1 if block[pos] == _DELETION else 2
            pos += 1
            for _ in range(lengths_count):
                length = shift = 0
                is_last = False
                while not is_last:
                    length |= (block[pos] & 0x7F) << shift
                    shift += 7
                    is_last = block[pos] < 0x80
                    pos += 1
                pos += length
    except (struct.error, IndexError):
        return len(block)
    return pos if count else len(block)
