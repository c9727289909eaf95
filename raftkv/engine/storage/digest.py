"""Computes a digest of rows in small steps, so that replicas can be compared while they serve."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

_ROWS_PER_STEP: Final = 256


@dataclass(slots=True, eq=False)
class PendingDigest:
    """The digest of a view of the rows, before it is computed."""

    #: The last entry that is applied to these rows.
    index: int
    #: See `digest_in_steps`. Closing it releases the view.
    steps: Generator[None, None, bytes]


def digest_in_steps(rows: Iterator[tuple[bytes, bytes]]) -> Generator[None, None, bytes]:
    """Yield between small amounts of work, and return the BLAKE2b digest of the rows as 40 hex digits."""
    digest = blake2b(digest_size=20)
    work = _ROWS_PER_STEP
    for row_key, value in rows:
        if work >= _ROWS_PER_STEP:
            work = 0
            yield
        work += 1 + (len(value) >> 12)  # a value takes as long as one more row for every 4 KB
        digest.update(b"%d %d " % (len(row_key), len(value)))
        digest.update(row_key)
        digest.update(value)
    return digest.hexdigest().encode()
