"""`raftkv export`: stores the data of a running node or of a backup as an RDB file for Redis or Valkey.

A node writes the file itself, as its answer to SYNC; see `raftkv.server.export`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import hiredis

from raftkv.cli.client import Address, CliFailure, NodeClient, encode_request
from raftkv.cli.inspect import progress_bar
from raftkv.engine.offline.backups import opened_backup
from raftkv.engine.storage.files import sync_directory
from raftkv.engine.transport.sockets import failure_text
from raftkv.server.export.rdb_file import ExportRefused, Loader, OnPart, Progress, write_rdb

_READ_BYTES: Final = 1 << 20
#: Longest waits for the first part, before which another export may have to end, and for all other replies.
_BEGIN_SECONDS_MAX: Final = 600.0
_ANSWER_SECONDS_MAX: Final = 120.0


def export_node(node: Address, target: Path, loader: Loader, *, password: str, user: str) -> None:
    """Export the data of a running cluster. Raises CliFailure."""
    client = NodeClient(node, password=password, user=user)

    async def download(on_part: OnPart) -> None:
        with contextlib.closing(client):
            request = encode_request("REPLCONF", "export", loader)
            (reply,) = await client.ask(request, seconds_max=_ANSWER_SECONDS_MAX)
            if reply != "OK":
                raise CliFailure(f"{node} refuses the export, or is no data port of raftkv: {reply}")
            reader, writer = client.detach()
        try:
            writer.write(encode_request("SYNC"))
            await _receive(node, reader, on_part)
        finally:
            writer.transport.abort()

    _store(target, lambda on_part: asyncio.run(download(on_part)))


async def _receive(node: Address, reader: asyncio.StreamReader, on_part: OnPart) -> None:
    """Read the answer to SYNC; see `server.export.child`."""
    parser = hiredis.Reader()
    seconds_max = _BEGIN_SECONDS_MAX
    while True:
        try:
            async with asyncio.timeout(seconds_max):
                received = await reader.read(_READ_BYTES)
        except TimeoutError:
            raise CliFailure(f"{node} has sent nothing for {seconds_max:.0f} s") from None
        except OSError as failure:
            raise CliFailure(f"the connection to {node} broke: {failure_text(failure)}") from None
        if not received:
            raise CliFailure(f"{node} closed the connection before the end of the export; see its log")
        seconds_max = _ANSWER_SECONDS_MAX
        parser.feed(received)
        reply: Any
        while (reply := parser.gets()) is not False:
            if reply == b"OK":
                return
            if not isinstance(reply, list):
                raise CliFailure(f"{node}: {str(reply).removeprefix('ERR ')}")
            on_part(reply[0], Progress(*reply[1:]))


def export_backup(path: Path, target: Path, loader: Loader) -> None:
    """Export the data of a backup. Raises CliFailure, BackupDamaged, StorageFailure."""

    def convert(on_part: OnPart) -> None:
        # Copying verifies the files, and unpacks a tar file.
        with (
            opened_backup(path) as backup,
            tempfile.TemporaryDirectory(".part", f"{target.name}.", target.absolute().parent) as state,
        ):
            for file in backup.manifest.files:
                with open(Path(state) / file.name, "wb") as copy:
                    copy.writelines(backup.pieces(file))
            try:
                write_rdb(Path(state), loader, on_part)
            except ExportRefused as refusal:
                raise CliFailure(str(refusal)) from None

    _store(target, convert)


def _store(target: Path, produce: Callable[[OnPart], None]) -> None:
    """Write the parts of a file. It gets its name only when it is complete and durable."""
    directory = target.absolute().parent
    if target.exists():
        raise CliFailure(f"{target} already exists; choose another path")
    if not directory.is_dir():
        raise CliFailure(f"the directory {directory} does not exist")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the unfinished file is deleted
    part_path = target.with_name(f"{target.name}.{secrets.token_hex(4)}.part")
    last = Progress()
    try:
        with open(part_path, "xb") as file, progress_bar() as on_progress:

            def on_part(part: bytes, progress: Progress) -> None:
                nonlocal last
                last = progress
                file.write(part)
                on_progress("exporting keys", progress.written_count, progress.total_count)

            produce(on_part)
            file.flush()
            os.fsync(file.fileno())
            size_bytes = file.tell()
        if target.exists():  # a hard link would be atomic, but some file systems have none
            raise CliFailure(f"{target} was created during the export; choose another path")
        part_path.rename(target)
        sync_directory(directory)
    except OSError as failure:
        raise CliFailure(f"{target} can't be written: {failure.strerror}") from None
    finally:
        with contextlib.suppress(OSError):
            part_path.unlink()
    sys.stdout.write(f"{target}: {last.written_count} keys, {size_bytes} bytes\n")
    if last.json_count:
        sys.stderr.write(
            f"raftkv: warning: {last.json_count} of the keys hold JSON;"
            " only a server with a JSON module can load this file\n"
        )
