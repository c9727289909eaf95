"""Computes a key's hash slot, one of 16384 (redis cluster spec, "Key distribution model")."""

from __future__ import annotations

from binascii import crc_hqx
from typing import Final

SLOT_COUNT: Final = 16384

#: `in` finds a number in bytes ten times faster than it finds bytes of length 1.
_BRACE: Final = ord("{")


def slot_of(key: bytes) -> int:
    """Return the slot of `key`: the CRC16 of its hash tag, or of the whole key if it has none."""
    if _BRACE in key:
        key = hash_tag_of(key)
    return crc_hqx(key, 0) & 16383


def hash_tag_of(key: bytes) -> bytes:
    """Return the bytes between the first '{' and the next '}', or the whole key if there are none."""
    first = key.find(b"{") + 1
    if first == 0:
        return key
    end = key.find(b"}", first)
    return key[first:end] if end > first else key
