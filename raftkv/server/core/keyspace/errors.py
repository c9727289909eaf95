"""Keyspace exceptions. `executor.calls` turns most of them into error replies."""

from __future__ import annotations

from raftkv.engine.storage.row_store import LimitExceeded


class ExpiryPending(Exception):
    """A read found a key that has expired by this node's clock, but not by the last log entry's timestamp.

    The read is retried after the next entry, because otherwise a later write could still see the key as live.
    """


class WrongType(Exception):
    """The key holds a different type of value than the command expects (WRONGTYPE)."""


class StringTooLong(Exception):
    """A command would create a string longer than `bulk_bytes_max`."""


class TooSlow(LimitExceeded):
    """A command exceeded its deadline. Blocking the node any longer could trigger a leader election."""
