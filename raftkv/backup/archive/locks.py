"""Keeps pruning from deleting the files of a snapshot whose manifest is not written yet.

Each side writes an object "locks/<kind>-<expiry>-<random>", and then lists the folder. It stops if it finds
a lock of the other kind, so at most one side goes on. That needs no conditional writes, which some servers
ignore. Snapshots don't exclude each other, so the lock of a killed copier does not delay the next copier.

Expiry relies on clocks. So a snapshot also checks its files again after it has written its manifest.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Literal

from raftkv.backup.archive.errors import AccessDenied, ArchiveBusy, StoreUnavailable
from raftkv.backup.archive.history import format_time
from raftkv.backup.archive.stores import Store

LOCK_MS: Final = 300_000
_RENEWAL_MS: Final = 30_000
_NAME: Final = re.compile(r"(snapshot|pruning)-([0-9]{1,19})-[0-9a-f]+")


class Lock:
    """A context manager. Entering raises ArchiveBusy, or another ArchiveError."""

    def __init__(
        self, store: Store, cluster_id: str, kind: Literal["snapshot", "pruning"], now_ms: Callable[[], int]
    ) -> None:
        self._store = store
        self._directory = f"{cluster_id}/locks"
        self._kind = kind
        self._now_ms = now_ms
        self._token = secrets.token_hex(8)
        self._written_ms = now_ms()
        #: The objects of this lock, the newest last.
        self._names: list[str] = []

    def __enter__(self) -> Lock:
        try:
            self._write()
            expired = []
            for found in filter(None, map(_NAME.fullmatch, list(self._store.names(self._directory)))):
                expiry_ms = int(found[2])
                # A lock from a clock that was far ahead must not last for years.
                if not 0 < expiry_ms - self._now_ms() <= 2 * LOCK_MS:
                    expired.append(f"{self._directory}/{found[0]}")
                elif found[1] != self._kind:
                    raise ArchiveBusy(
                        f"{self._store.url} is locked by another process's {found[1]}; try again, at the"
                        f" latest after {format_time(expiry_ms)}"
                    )
            self._discard(expired)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._discard(self._names)

    def renew(self) -> None:
        """Extend the lock if that is due. Call this before each step. Raises ArchiveBusy after expiry."""
        age_ms = self._now_ms() - self._written_ms
        if age_ms >= LOCK_MS:
            raise ArchiveBusy(
                f"{self._store.url}: the {self._kind} stalled until its lock expired; try again"
            )
        if age_ms >= _RENEWAL_MS:
            self._write()
            # The previous object stays: a listing that runs right now could miss both it and the new one.
            if len(self._names) > 2:
                self._discard([self._names.pop(0)])

    def _write(self) -> None:
        self._written_ms = self._now_ms()
        name = f"{self._directory}/{self._kind}-{self._written_ms + LOCK_MS}-{self._token}"
        self._store.put(name, b"")
        self._names.append(name)

    def _discard(self, names: list[str]) -> None:
        """Delete lock objects if possible. A bucket may forbid deletes, and locks expire anyway."""
        with suppress(StoreUnavailable, AccessDenied):
            self._store.delete(names)
