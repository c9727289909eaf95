"""Exceptions of the storage layer. Each one says what was tried and what went wrong."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from pathlib import Path
from typing import Final

from rocksdict import DbClosedError

from raftkv.engine.storage.row_store import RowStoreFailure
from raftkv.engine.system import real_paths

_STALL_TEXT = "Result incomplete: Write stall"
#: The reason in the marker of a state that the node gave up itself; see `SnapshotManager._free_up_space`.
DROPPED_TEXT: Final = "the node dropped its outdated data to make room for a snapshot"


class StorageFailure(RowStoreFailure):
    """A disk or a database failed. What reached the disk is unknown, so the node stops without a retry."""

    def __init__(self, action: str, cause: BaseException | str) -> None:
        super().__init__(real_paths(f"{action} failed: {cause}"))
        self.cause = cause


class ReadFailed(StorageFailure):
    """A read failed with an I/O error, which may be transient. See also `rocks.is_read_error`."""


class LogCorrupted(StorageFailure):
    """Log entries that this node may have acknowledged are damaged or missing. The node must not vote."""

    def __init__(self, index: int | None, detail: str) -> None:
        """`index`: the first entry known to be damaged or missing, None if that is not known."""
        detail = real_paths(detail)
        where = "" if index is None else f" at entry {index}"
        super().__init__(
            "reading the Raft log", f"the log is damaged{where}: {detail}. The node must not vote with it"
        )
        #: The damage and its place, without the advice.
        self.summary = detail if index is None else f"entry {index}: {detail}"
        self.index = index
        self.detail = detail


class RestartNeeded(Exception):
    """The node must start again. Its data directory has a mark that tells the start what to repair."""


class StateCorrupted(StorageFailure, RestartNeeded):
    """The state is corrupt or unreadable, and is marked as such. The log and the votes are not affected.

    The exception may interrupt any work. So the node starts again, and then heals; see `healing`.
    """

    def __init__(self, reason: str) -> None:
        super().__init__("reading the state", reason)
        self.reason = real_paths(reason)

    def __str__(self) -> str:
        return f"the state is damaged: {self.reason}"


class WriteStalled(Exception):
    """The database refuses writes until it has flushed. Nothing was written, so the call can be repeated."""


@contextmanager
def disk_failures(action: str) -> Iterator[None]:
    """Raise exceptions of the block as `failure_of` translates them."""
    try:
        yield
    except Exception as error:
        raise failure_of(action, error) from error


@contextmanager
def reading(what: Path | str) -> Iterator[None]:
    """Raise an I/O error of the block as ReadFailed. The block must not write."""
    try:
        yield
    except OSError as error:
        if error.errno == errno.EIO:
            raise ReadFailed(f"reading {what}", error) from error
        raise


def failure_of(action: str, error: Exception) -> StorageFailure | WriteStalled:
    """Translate an OSError or an error of RocksDB. Raise any other exception unchanged.

    For frequent calls, since a `with disk_failures` takes longer than a `try`.
    """
    # rocksdict raises bare `Exception`s, so only the text distinguishes a full write buffer from a broken
    # disk. It raises other types for a caller's mistake.
    if type(error) is not Exception and not isinstance(error, (OSError, DbClosedError)):
        raise error
    return WriteStalled() if str(error) == _STALL_TEXT else StorageFailure(action, error)


class DataDirRefused(Exception):
    """This node must not use the data directory. The directory was not changed."""

    def __init__(self, path: Path, reason: str, *, is_data_loss: bool = False) -> None:
        """`is_data_loss`: the directory has lost data or files that only a backup or a copy can bring back."""
        super().__init__(real_paths(f"data directory {path}: {reason}"))
        self.path = Path(real_paths(path))
        self.reason = real_paths(reason)
        self.is_data_loss = is_data_loss


class DataDirInUse(DataDirRefused):
    """Another process has locked the data directory."""


class SnapshotErrorCode(IntEnum):
    """Why the transfer of a snapshot has failed, as far as the sender can do something about it."""

    #: No further meaning. Unknown codes of later releases are read as this one.
    OTHER = 0
    NO_SPACE = 1
    CORRUPT = 2

    @classmethod
    def _missing_(cls, _value: object) -> SnapshotErrorCode:
        return cls.OTHER


class SnapshotRefused(Exception):
    """A snapshot can't be used: the disk has no room for it, it is damaged, or it is not needed."""

    code = SnapshotErrorCode.OTHER

    def __init__(self, reason: str) -> None:
        super().__init__(f"the snapshot can't be used: {real_paths(reason)}")
        self.reason = real_paths(reason)


class SnapshotCorrupted(SnapshotRefused):
    """The files of a snapshot are damaged, probably at the sender already."""

    code = SnapshotErrorCode.CORRUPT

    def __init__(self, detail: str) -> None:
        super().__init__(f"it is damaged: {detail}")


class NoSpaceForSnapshot(SnapshotRefused):
    """The disk has `lacking_bytes` too few for a snapshot."""

    code = SnapshotErrorCode.NO_SPACE

    def __init__(self, *, missing_bytes: int, reserved_bytes: int, free_bytes: int) -> None:
        super().__init__(
            f"there is no room for it: it needs {missing_bytes} more bytes and {reserved_bytes} must stay"
            f" free, but only {free_bytes} are free"
        )
        self.lacking_bytes = missing_bytes + reserved_bytes - free_bytes


def is_corruption(corruption: str | None) -> bool:
    """True if this reason for running without a state deserves an alert. A dropped state does not."""
    return bool(corruption) and corruption != DROPPED_TEXT
