"""Describes a long row by its difference from the row before, so that a small change takes little log.

    before   | head |  kept  | dropped |   kept   |
    after    | HEAD |  kept  |  MIDDLE   |   kept   |

The head is always sent: rows usually begin with a header that every write changes. A page, which is one of
the many rows of a tree, has a shorter header than other rows.

A splice can't be applied twice, or to another state. That never happens, because the store writes rows and
applied index atomically. A crash, a snapshot and a backup each leave the state after one whole entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final
from zlib import crc32

from msgspec.structs import replace

from raftkv.engine.storage.row_store import Delta, RowStoreFailure

#: Shorter rows are logged whole. A splice costs every node a read, which takes as long as logging so much.
DELTA_BYTES_MIN: Final = 512
#: The same for pages. A change edits several tree nodes of about 450 bytes.
DELTA_PAGE_BYTES_MIN: Final = 256
_HEAD_BYTES: Final = 24
_PAGE_HEAD_BYTES: Final = 3
#: Up to this length, XOR finds a difference sooner than a binary search.
_XOR_BYTES: Final = 512
#: The row keys of one tree's pages usually differ only in so many bytes at their ends.
_NUMBER_BYTES: Final = 3


class WrongBase(RowStoreFailure):
    """A splice does not fit the stored row. So this node's rows differ from the leader's."""

    def __init__(self, row_key: bytes) -> None:
        super().__init__(
            f"the row {row_key[:48].hex()} differs from the leader's, so the next entry can't be applied."
            " This node's data is damaged: move its files away, see docs/operate/troubleshooting.md"
        )


def delta_of(row_key: bytes, base: bytes, row: bytes, is_page: bool = False) -> Delta | None:
    """Return the splice that turns `base` into `row`. None if it would save too little."""
    shorter_bytes = min(len(base), len(row))
    head_bytes = _PAGE_HEAD_BYTES if is_page else _HEAD_BYTES
    if shorter_bytes <= head_bytes:
        return None

    # The rows are equal from the head up to `first`, and in their last `kept` bytes. A binary search brings
    # both close to the difference.
    first = head_bytes
    kept = 0
    step = shorter_bytes
    while step > _XOR_BYTES:
        step >>= 1
        if first + kept + step <= shorter_bytes and base.startswith(row[first : first + step], first):
            first += step
        end = len(row) - kept
        if first + kept + step <= shorter_bytes and base.endswith(row[end - step : end], 0, len(base) - kept):
            kept += step
    if 2 * (len(row) - first - kept - 2 * step) > len(row):
        return None

    # XOR the rest as numbers. Aligned at their starts, the highest set bit is the first difference. Aligned
    # at their ends, the lowest set bit is the last one.
    old = int.from_bytes(base[first : len(base) - kept])
    new = int.from_bytes(row[first : len(row) - kept])
    at_end = old ^ new
    at_start = at_end
    if grown_bits := 8 * (len(row) - len(base)):
        at_start = old ^ (new >> grown_bits) if grown_bits > 0 else new ^ (old >> -grown_bits)
    rest_bytes = (at_start.bit_length() + 7) // 8
    first = shorter_bytes - kept - rest_bytes
    zero_bits = (at_end ^ (at_end - 1)).bit_length() - 1
    kept += min(rest_bytes, zero_bits // 8) if at_end else rest_bytes

    middle = row[first : len(row) - kept]
    if 2 * len(middle) > len(row):
        return None
    delta = Delta(row_key, row[:head_bytes], first, middle, len(base) - kept, crc32(row))
    assert _joined(delta, base) == row, "the splice would stop every follower"
    return delta


def resolve(delta: Delta, base: bytes | None) -> bytes:
    """Return the new row. Raises WrongBase."""
    if base is None or crc32(row := _joined(delta, base)) != delta.checksum:
        raise WrongBase(delta.row_key)
    return row


def with_short_keys(deltas: Sequence[Delta]) -> list[Delta]:
    """Return the splices as they are logged. Whole keys make an insertion into a tree a fifth longer."""
    logged = list(deltas[:1])
    for before, delta in pairwise(deltas):
        shared = delta.row_key[:-_NUMBER_BYTES]
        if before.row_key.startswith(shared):
            logged.append(replace(delta, row_key=delta.row_key[len(shared) :], shared_bytes=len(shared)))
        else:
            logged.append(delta)
    return logged


def restore_keys(deltas: Sequence[Delta]) -> None:
    """Undo `with_short_keys`, in place."""
    for before, delta in pairwise(deltas):
        delta.row_key = before.row_key[: delta.shared_bytes] + delta.row_key
        delta.shared_bytes = 0


def _joined(delta: Delta, base: bytes) -> bytes:
    return b"".join((delta.head, base[len(delta.head) : delta.first], delta.middle, base[delta.end :]))
