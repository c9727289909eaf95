"""What the keyspace raises. `executor.calls` turns most of it into replies."""

from __future__ import annotations


class ReadsDueKey(Exception):
    """The reply depends on whether a key has expired, which the log has not decided yet."""


class WrongType(Exception):
    """The key holds a value of another type."""


class StringTooLong(Exception):
    """The string would be longer than `bulk_bytes_max`."""


class LimitExceeded(Exception):
    """The whole command, transaction or script has to be undone."""


class TooLarge(LimitExceeded):
    """What it changes, collects and returns exceeds `command_bytes_max`."""


class TooSlow(LimitExceeded):
    """It has run for so long that it would cost the leader its role."""
