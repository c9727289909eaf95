"""What the keyspace raises. `transactions.error_of` turns most of it into replies."""

from __future__ import annotations


class ReadsDueKey(Exception):
    """The reply depends on whether a key has expired, which the log has not decided yet."""


class WrongType(Exception):
    """The key holds a value of another type."""


class Unfinished(Exception):
    """The command has done part of its work. Call its handler again to continue."""


class StringTooLong(Exception):
    """The string is longer than commands may write."""


class TooLarge(Exception):
    """A write would hold, read or change more of a collection than `levels` allows."""
