"""Writes and syncs the Raft log's database. After the first failure it refuses all further writes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from rocksdict import Rdict, WriteBatch, WriteOptions

from raftkv.engine.storage.errors import LogCorrupted, StorageFailure, disk_failures, failure_of
from raftkv.engine.storage.log.sync_markers import marker_key
from raftkv.engine.storage.rocks import is_corruption


class LogWrites:
    """Writes to the log's database until the first failure.

    A failed write or fsync leaves an unknown state on the disk, and a retry might report success falsely.
    """

    def __init__(self, database: Rdict) -> None:
        self.database = database
        self._options = WriteOptions()
        #: The first failure, of any thread.
        self.failure: StorageFailure | None = None
        #: The log was synced up to this sequence number. Set by the thread that syncs.
        self._synced = 0
        #: The same, according to the newest marker in the log.
        self._marked = 0

    def write(self, batch: WriteBatch) -> None:
        """Write a batch without syncing it. Raises StorageFailure."""
        self._raise_failure()
        try:
            self.database.write(batch, self._options)
        except Exception as error:
            raise self._failed("writing the Raft log", error) from error

    def sync(self) -> None:
        """Make everything durable that was written before the call. Blocks, but releases the GIL.

        Raises StorageFailure. After any failed sync or write, every call raises that first failure.
        """
        self._raise_failure()
        try:
            sequence = self.database.latest_sequence_number()
            self.database.flush_wal(True)
        except Exception as error:
            raise self._failed("fsync of the Raft log", error) from error
        self._synced = sequence

    def mark_synced(self) -> None:
        """Record in the log how far it was synced. The node calls this every 0.1 s. Raises StorageFailure."""
        if self._synced != self._marked:
            self._marked = self._synced
            batch = WriteBatch(raw_mode=True)
            batch.delete(marker_key(self._marked))
            self.write(batch)

    def _raise_failure(self) -> None:
        if self.failure is not None:
            raise self.failure

    def _failed(self, action: str, error: Exception) -> StorageFailure:
        """Return the first failure, which is this one if there was none before."""
        failure = failure_of(action, error)
        assert isinstance(failure, StorageFailure), f"{action}: a write stalled, although stalled writes wait"
        self.failure = self.failure or failure
        return self.failure


@contextmanager
def log_failures(action: str) -> Iterator[None]:
    """Translate exceptions as `disk_failures` does, but to LogCorrupted if RocksDB found damage."""
    try:
        with disk_failures(action):
            yield
    except StorageFailure as failure:
        if is_corruption(failure):
            raise LogCorrupted(None, str(failure.cause)) from failure
        raise
