"""Stores Lua scripts as rows, and evicts scripts that were loaded only through EVAL.

    06 | "t" | digest   ->  text
    06 | "u" | digest   ->  1 if the script was used in this round of the ring, else 0
    06 | "s" | cell 2   ->  digest
    06 | "i"            ->  ScriptsInfo

Only evictable scripts have a "u" row, and each is in one cell of a ring. A new one takes the next cell whose
script was not used since the last round (the CLOCK algorithm). Redis evicts the least recently used script,
but that order would need a write for every call. Here a script needs at most one per round, and none while
no new scripts arrive.

Invariant: `ScriptsInfo` counts the "t" rows. A cell whose script has no "u" row is free.
"""

from __future__ import annotations

from hashlib import sha1
from typing import Final

from msgspec import DecodeError, Struct, msgpack

from raftkv.engine.storage.overlay import WriteBatch
from raftkv.server.core.keyspace.layout import SCRIPTS

#: Maximum number of scripts loaded only through EVAL, as in Redis 7.4.
EVICTABLE_SCRIPTS_MAX: Final = 500

_TEXT_PREFIX: Final = b"%ct" % SCRIPTS
_USE_PREFIX: Final = b"%cu" % SCRIPTS
_CELL_PREFIX: Final = b"%cs" % SCRIPTS
_INFO_ROW: Final = b"%ci" % SCRIPTS
_UNUSED: Final = b"\0"
_USED: Final = b"\1"


class ScriptsInfo(Struct, array_like=True, gc=False):
    count: int = 0
    text_bytes: int = 0
    #: Since the last SCRIPT FLUSH.
    evicted_count: int = 0
    #: The cell that the next evictable script tries first.
    hand: int = 0


_decode_info: Final = msgpack.Decoder(ScriptsInfo).decode


def scripts_info(rows: WriteBatch) -> ScriptsInfo:
    row = rows.get(_INFO_ROW)
    return ScriptsInfo() if row is None else _decode_info(row)


def script_text(rows: WriteBatch, sha: bytes) -> bytes | None:
    """Return the source of the script stored under `sha`, a SHA-1 digest in lowercase hex, or None."""
    return rows.get(_TEXT_PREFIX + sha)


def is_evictable(rows: WriteBatch, sha: bytes) -> bool:
    return rows.get(_USE_PREFIX + sha) is not None


def is_unused(rows: WriteBatch, sha: bytes) -> bool:
    """True if the script `sha` is evictable and its "recently used" bit for CLOCK eviction is clear."""
    return rows.get(_USE_PREFIX + sha) == _UNUSED


def mark_used(rows: WriteBatch, sha: bytes) -> None:
    if is_unused(rows, sha):
        rows.put(_USE_PREFIX + sha, _USED)


def store_script(rows: WriteBatch, sha: bytes, text: bytes, *, may_evict: bool) -> None:
    """Store a script. If `may_evict` is False, pin it until SCRIPT FLUSH, even if it is already stored."""
    if script_text(rows, sha) is not None:
        if not may_evict:
            rows.put(_USE_PREFIX + sha, None)
        return
    info = scripts_info(rows)
    if may_evict:
        rows.put(_free_cell(rows, info), sha)
        rows.put(_USE_PREFIX + sha, _UNUSED)
    rows.put(_TEXT_PREFIX + sha, text)
    info.count += 1
    info.text_bytes += len(text)
    rows.put(_INFO_ROW, msgpack.encode(info))


def _free_cell(rows: WriteBatch, info: ScriptsInfo) -> bytes:
    """Return the row key of a free cell in the circular list of evictable scripts, evicting one if needed.

    This is the CLOCK algorithm: recently used scripts get a second chance, and the first unused one is
    evicted unless a free cell comes first. `info` is updated, but not stored.
    """
    while True:
        cell_row = _CELL_PREFIX + info.hand.to_bytes(2)
        info.hand = (info.hand + 1) % EVICTABLE_SCRIPTS_MAX
        sha = rows.get(cell_row)
        if sha is None or not is_evictable(rows, sha):
            return cell_row
        if is_unused(rows, sha):
            info.count -= 1
            info.text_bytes -= len(script_text(rows, sha) or b"")
            info.evicted_count += 1
            rows.put(_TEXT_PREFIX + sha, None)
            rows.put(_USE_PREFIX + sha, None)
            return cell_row
        rows.put(_USE_PREFIX + sha, _UNUSED)


def script_fault(row_key: bytes, row: bytes) -> str:
    """Check a row of the script store. Return a description of any corruption, or "" if it is intact."""
    if row_key.startswith(_TEXT_PREFIX):
        sha = sha1(row, usedforsecurity=False).hexdigest().encode()
        return "" if row_key == _TEXT_PREFIX + sha else "script digest mismatch"
    if row_key.startswith(_USE_PREFIX):
        return "" if row in (_UNUSED, _USED) else "script usage flag is neither 0 nor 1"
    if row_key == _INFO_ROW:
        try:
            _decode_info(row)
        except DecodeError:
            return "corrupt script counters"
        return ""
    return "" if row_key.startswith(_CELL_PREFIX) else "unknown script row type"
