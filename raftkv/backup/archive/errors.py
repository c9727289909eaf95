"""The exceptions of an archive. Their messages are meant for the operator."""

from __future__ import annotations

from raftkv.admin.connection import AdminError


class ArchiveError(AdminError):
    """An archive can't be used."""


class StoreUnavailable(ArchiveError):
    """The directory or the object storage has failed. The call can be repeated."""


class ArchiveBusy(StoreUnavailable):
    """Another process has a lock that excludes this work, or the caller's own lock has expired."""


class ArchiveInUse(ArchiveError):
    """Another cluster holds the archive's lease."""


class AccessDenied(ArchiveError):
    """The credentials are wrong, or lack a right."""


class ArchiveCorrupted(ArchiveError):
    """An object is not as it was written."""


class ObjectMissing(ArchiveCorrupted):
    """An object does not exist."""

    def __init__(self, url: str) -> None:
        super().__init__(f"{url} is missing")


class HistoryMismatch(ArchiveCorrupted):
    """Log entries don't continue the entry or the snapshot before them."""


class WrongKey(ArchiveError):
    """An object is intact, but none of the given keys decrypts it."""


class NotRestorable(ArchiveError):
    """The archive has no state for a target, or more than one."""
