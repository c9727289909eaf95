"""What the keyspace raises. `executor.calls` turns most of it into replies."""

from __future__ import annotations

from raftkv.engine.storage.overlay import LimitExceeded


class ReadsDueKey(Exception):
    """The reply depends on whether a key has expired, which the log has not decided yet."""


class WrongType(Exception):
    """The key holds a value of another type."""


class StringTooLong(Exception):
    """The string would be longer than `bulk_bytes_max`."""


class TooSlow(LimitExceeded):
    """It has run for so long that it would cost the leader its role."""
