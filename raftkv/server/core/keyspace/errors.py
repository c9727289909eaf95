"""The exceptions of the keyspace. `executor.calls` turns most of them into error replies."""

from __future__ import annotations

from raftkv.engine.storage.row_store import LimitExceeded


class ReadsDueKey(Exception):
    """A read has met a key that has expired by this node's clock, but not by the last log entry's time.

    The read is repeated after the next entry. Otherwise a later write could find the key alive again.
    """


class WrongType(Exception):
    """The key holds a value of another type."""


class StringTooLong(Exception):
    """The string would be longer than `bulk_bytes_max`."""


class TooSlow(LimitExceeded):
    """A command has passed its deadline. Blocking the node any longer could cost it the leadership."""
