"""Receives a master's snapshot and replication stream (redis PSYNC), and keeps them on the local disk.

A master drops a replica that reads too slowly. So the data is stored as fast as it arrives, and is imported
from the disk. An offset is the number of bytes of the stream before a place, as in Redis's INFO.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sqlite3
from collections.abc import Awaitable, Callable
from itertools import starmap
from pathlib import Path
from typing import Any, Final

import hiredis

from raftkv.admin.connection import AdminError, ConnectionBroken, encode_request, info_fields
from raftkv.admin.reporter import BYTES, Reporter
from raftkv.migrate.batches import BATCH_BYTES, MustStartOver
from raftkv.migrate.source import Source, SourceClient

#: A master sends something every 10 s by default, unless its clients are paused (redis repl-timeout).
_SILENCE_SECONDS_MAX: Final = 60.0
_RETRY_SECONDS: Final = 0.5
_ACK_SECONDS: Final = 1.0
#: The master is not ready yet.
_RETRIED_ERRORS: Final = (b"-LOADING", b"-NOMASTERLINK", b"-MASTERDOWN", b"-BUSY")
#: Another node of a Redis Cluster has the key now, or soon will.
_REDIRECTIONS: Final = (b"-MOVED", b"-ASK", b"-CLUSTERDOWN")
#: Valkey sends its newer types only to a replica of such a version. Redis answers with an error.
_HANDSHAKE: Final = (
    encode_request("REPLCONF", "capa", "eof", "capa", "psync2"),
    encode_request("REPLCONF", "version", "9.1.0"),
)
#: The source must not rely on this replica. With the offset 0, it never counts for WAIT or FAILOVER. And the
#: handshake names no port, so Sentinel can't reach it, and never promotes it.
_ACK: Final = encode_request("REPLCONF", "ACK", 0)

_SCHEMA: Final = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS origin (import_id BLOB, replication_id TEXT, snapshot_offset INTEGER);
CREATE TABLE IF NOT EXISTS stream (end INTEGER PRIMARY KEY, data BLOB);
"""


class SpoolInUse(AdminError):
    """Another process has opened the files."""


class Spool:
    """The files of one master: its snapshot, and the part of its stream that is not imported yet.

    The stream is in SQLite, so a crash of the machine can shorten it, but can't damage it.
    """

    def __init__(self, directory: Path, part: str, import_id: bytes) -> None:
        """Open the files. Those of another import are emptied. Raises AdminError, OSError."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.snapshot_path = directory / f"{part}.rdb"
        self._path = directory / f"{part}.sqlite"
        self._import_id = import_id
        try:
            self._database = sqlite3.connect(self._path, timeout=1)
            self._database.executescript(_SCHEMA)
        except sqlite3.Error as failure:
            if failure.sqlite_errorcode == sqlite3.SQLITE_BUSY:
                raise SpoolInUse(f"another `raftkv import` is running, and uses {directory}") from None
            raise AdminError(f"{self._path} can't be used: {failure}") from None
        origin = self._database.execute("SELECT * FROM origin WHERE import_id = ?", (import_id,)).fetchone()
        (end,) = self._database.execute("SELECT max(end) FROM stream").fetchone()
        #: "" until the snapshot is complete.
        self.replication_id: str = origin[1] if origin else ""
        #: Where the stream continues the snapshot, and where its stored part ends.
        self.snapshot_offset: int = origin[2] if origin else 0
        self.end: int = end if origin and end else self.snapshot_offset
        #: Set when the snapshot is complete, and when the stream grows or gets another id.
        self.has_news = asyncio.Event()

    def begin_stream(self, replication_id: str, offset: int) -> None:
        with self._database as database:
            database.execute("DELETE FROM stream")
            database.execute("DELETE FROM origin")
            database.execute("INSERT INTO origin VALUES (?, ?, ?)", (self._import_id, replication_id, offset))
        self.replication_id = replication_id
        self.snapshot_offset = self.end = offset
        self.has_news.set()

    def rename_stream(self, replication_id: str) -> None:
        """Note the id under which the stream continues after a failover."""
        with self._database as database:
            database.execute("UPDATE origin SET replication_id = ?", (replication_id,))
        self.replication_id = replication_id
        self.has_news.set()

    def append(self, data: bytes) -> None:
        with self._database as database:
            database.execute("INSERT INTO stream VALUES (?, ?)", (self.end + len(data), data))
        self.end += len(data)
        self.has_news.set()

    def has(self, offset: int) -> bool:
        """True if the stream is stored from this offset on."""
        return bool(self.replication_id) and (offset == self.end or bool(self.read(offset)))

    def read(self, offset: int) -> bytes:
        """Return the stream from this offset on, about as much as a batch takes."""
        data = bytearray()
        for end, chunk in self._database.execute(
            "SELECT * FROM stream WHERE end > ? ORDER BY end", (offset,)
        ):
            first = offset + len(data) - (end - len(chunk))
            if first < 0 or len(data) >= BATCH_BYTES:
                break
            data += chunk[first:]
        return bytes(data)

    def drop_before(self, offset: int) -> None:
        """Forget what is imported. The last piece stays, because it tells where the stream ends."""
        with self._database as database:
            database.execute("DELETE FROM stream WHERE end < ?", (offset,))

    def close(self) -> None:
        self._database.close()

    def delete(self) -> None:
        """Close and delete the files, and the directory if it is empty then."""
        self.close()
        self._path.unlink(missing_ok=True)
        self.snapshot_path.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            self._path.parent.rmdir()


class Receiver:
    """Acts as a replica of one master, and fills its spool."""

    def __init__(
        self,
        spool: Spool,
        master: Source,
        find_master: Callable[[], Awaitable[Source]],
        reporter: Reporter,
        copied_offset: int = 0,
    ) -> None:
        """`find_master` returns the master to ask after the connection was lost.

        The cluster may have JSON documents from as late as `copied_offset`, even if the spool was lost.
        """
        self._copied_offset = copied_offset
        self._spool = spool
        self._master = master
        self._find_master = find_master
        self._reporter = reporter
        #: Why there is no connection, or "".
        self.trouble = ""

    async def run(self, *, follows: bool) -> None:
        """Receive the snapshot unless the spool has had one. If `follows`, go on until cancelled.

        Raises AdminError, MustStartOver.
        """
        while follows or not self._spool.replication_id:
            try:
                if self.trouble:
                    await asyncio.sleep(_RETRY_SECONDS)
                    self._master = await self._find_master()
                with contextlib.closing(SourceClient(self._master)) as client:
                    await client.ask(*_HANDSHAKE)
                    reader, writer = client.detach()
                try:
                    await self._replicate(reader, writer, follows=follows)
                finally:
                    writer.transport.abort()
            except ConnectionBroken as failure:
                self.trouble = str(failure)
                self._reporter.waiting(self.trouble)

    async def _replicate(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, follows: bool
    ) -> None:
        spool = self._spool
        wanted = (spool.replication_id, spool.end + 1) if spool.replication_id else ("?", -1)
        writer.write(encode_request("PSYNC", *wanted))
        answer = await self._line(reader)
        if answer.startswith(_RETRIED_ERRORS):
            raise ConnectionBroken(str(self._master), f"answers {answer[1:].decode(errors='replace')}")
        self.trouble = ""
        match answer.decode(errors="replace").split():
            case ["+CONTINUE", *new_id] if spool.replication_id:
                if new_id and new_id[0] != spool.replication_id and spool.end < self._copied_offset:
                    raise MustStartOver(f"{self._master} may lack writes that were copied before a failover")
                spool.rename_stream(new_id[0] if new_id else spool.replication_id)
            case ["+FULLRESYNC", _, _] if spool.replication_id:
                raise MustStartOver(
                    f"{self._master} has restarted, or no longer has the writes since the connection was lost"
                    " (a larger repl-backlog-size keeps them longer)"
                )
            case ["+FULLRESYNC", replication_id, offset] if offset.isdecimal():
                await self._receive_snapshot(reader)
                spool.begin_stream(replication_id, int(offset))
            case words:
                raise AdminError(
                    f"{self._master} answers PSYNC with: {' '.join(words).lstrip('-')}."
                    " If it allows no replicas, import an RDB file instead"
                )
        if follows:
            acknowledging = asyncio.create_task(_acknowledge(writer))
            try:
                while True:
                    spool.append(await self._received(reader.read(BATCH_BYTES)))
            finally:
                acknowledging.cancel()

    async def _receive_snapshot(self, reader: asyncio.StreamReader) -> None:
        """It begins with `$size`, or with `$EOF:mark`. Then it ends with the mark, until we send an ACK."""
        header = await self._line(reader)
        mark = header[5:] if header.startswith(b"$EOF:") else b""
        if not mark and not header[1:].isdigit():
            raise ConnectionBroken(str(self._master), f"has sent no snapshot: {header[:200]!r}")
        received_bytes = 0
        tail = b""
        task = f"receiving from {self._master}"
        with self._spool.snapshot_path.open("wb") as file:
            while (tail != mark) if mark else (received_bytes < int(header[1:])):
                count = BATCH_BYTES if mark else min(BATCH_BYTES, int(header[1:]) - received_bytes)
                data = await self._received(reader.read(count))
                file.write(data)
                received_bytes += len(data)
                tail = (tail + data)[-len(mark) :] if mark else b""
                self._reporter.progress(task, received_bytes, 0, unit=BYTES)
            self._reporter.progress(task, received_bytes, received_bytes, unit=BYTES)
            file.truncate(received_bytes - len(mark))
            await asyncio.to_thread(os.fsync, file.fileno())

    async def _line(self, reader: asyncio.StreamReader) -> bytes:
        """Return the next line. A master sends empty ones while it prepares the snapshot."""
        while not (line := (await self._received(reader.readline())).strip()):
            pass
        return line

    async def _received(self, reading: Awaitable[bytes]) -> bytes:
        try:
            async with asyncio.timeout(_SILENCE_SECONDS_MAX):
                if data := await reading:
                    return data
            reason = "has closed the connection"
        except TimeoutError:
            reason = f"has sent nothing for {_SILENCE_SECONDS_MAX:g} s"
        except (OSError, ValueError) as failure:
            reason = f"can't be read: {failure}"
        raise ConnectionBroken(str(self._master), reason)


class KeyReader:
    """Reads keys of the master whose stream a `Receiver` stores in the spool.

    Replies are returned only once the spool has every write that they show. Otherwise a failover could lose
    such a write unnoticed. This way, a successor that lacks it refuses to continue the stream.
    """

    def __init__(self, spool: Spool, master: Source, find_master: Callable[[], Awaitable[Source]]) -> None:
        self._spool = spool
        self._client = SourceClient(master)
        self._find_master = find_master
        #: Why the current requests are being repeated, or "".
        self.trouble = ""

    def close(self) -> None:
        self._client.close()

    async def ask(self, requests: list[list[bytes]]) -> tuple[list[Any], int]:
        """Return the replies, and the stream's offset after them. Raises AdminError, MustStartOver."""
        while True:
            try:
                answer = await self._ask_once(requests)
            except ConnectionBroken as failure:
                self.trouble = str(failure)
            else:
                self.trouble = ""
                return answer
            self._client.close()
            await asyncio.sleep(_RETRY_SECONDS)
            self._client = SourceClient(await self._find_master())

    async def _ask_once(self, requests: list[list[bytes]]) -> tuple[list[Any], int]:
        spool = self._spool
        master = str(self._client.source)
        known_offset = spool.end
        replies = await self._client.ask(*starmap(encode_request, [*requests, [b"INFO", b"replication"]]))
        for reply in replies:
            error = f"-{reply}".encode() if isinstance(reply, hiredis.ReplyError) else b""
            if error.startswith(_RETRIED_ERRORS + _REDIRECTIONS):
                raise ConnectionBroken(master, f"answers {reply}")
        if not isinstance(text := replies.pop(), bytes):
            raise AdminError(f"{master} answers INFO with: {text}")
        info = info_fields(text.decode(errors="replace"))
        offset = int(info["master_repl_offset"])
        while info["master_replid"] == spool.replication_id and offset >= known_offset:
            if spool.end >= offset:
                return replies, offset
            spool.has_news.clear()
            await spool.has_news.wait()
        raise ConnectionBroken(master, "does not have the stream that is being imported")


async def _acknowledge(writer: asyncio.StreamWriter) -> None:
    while not writer.is_closing():
        writer.write(_ACK)
        await asyncio.sleep(_ACK_SECONDS)
