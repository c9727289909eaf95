"""`raftkv export`: stores the data of a running node or of an archive as an RDB file for Redis or Valkey.

A node writes the file itself, as its answer to SYNC; see `raftkv.server.rdb`. So does one node of each
shard, and their files are joined. Each says first which slots it has. If a move between their checkpoints has
put a slot into two files or into none, the export begins again.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import secrets
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import astuple, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final

import hiredis

from raftkv.admin.connection import Address, AdminError, Login, NodeClient, encode_request
from raftkv.admin.shards.view import ASK_SHARDS
from raftkv.backup.moments import Selection
from raftkv.backup.restore import StoredSlots, describe, read_slots, restored_state, visit_shards
from raftkv.cli.offline.inspect import progress_bar
from raftkv.cli.signals import interrupt_on_sigterm
from raftkv.engine.offline.findings import OnProgress
from raftkv.engine.offline.owner import become_owner
from raftkv.engine.storage.files import sync_directory
from raftkv.engine.transport.sockets import failure_text
from raftkv.migrate.shards import (
    Shard,
    reachable_node,
    shards_in,
    together,
)
from raftkv.server.core.keyspace.ownership import FIRST_SHARD
from raftkv.server.rdb.encoding import Opcode, checksum_of
from raftkv.server.rdb.file_reader import Limits, RdbReader
from raftkv.server.rdb.file_writer import ExportProgress, ExportRefused, Loader, Share, write_rdb
from raftkv.server.sharding.state.table import is_partition

_READ_BYTES: Final = 1 << 20
#: Longest waits for the first part, before which another export may have to end, and for all other replies.
_BEGIN_SECONDS_MAX: Final = 600.0
_ANSWER_SECONDS_MAX: Final = 120.0
#: How often the export of several shards begins, if slots move meanwhile.
_ATTEMPTS_MAX: Final = 10
_RETRY_SECONDS: Final = 0.5
#: "REDIS0011", and the opcode END with the checksum.
_HEADER_BYTES: Final = 9
_TRAILER_BYTES: Final = 9


class _SlotsMoved(Exception):
    """The files of the shards don't have each slot exactly once."""


@dataclass(slots=True)
class _ShardFile:
    file: BinaryIO
    share: Share | None = None
    progress: ExportProgress = field(default_factory=ExportProgress)


class _Output:
    """Collects the RDB files of the shards. The first is written to the result, and the others join it."""

    def __init__(self, result: BinaryIO, directory: Path, on_progress: OnProgress) -> None:
        self._result = result
        self.directory = directory
        self.on_progress = on_progress
        self.files: list[_ShardFile] = []

    @contextlib.contextmanager
    def collecting(self, count: int) -> Iterator[list[_ShardFile]]:
        """Yield so many empty files, and join them afterwards."""
        self._result.seek(0)
        self._result.truncate()
        with contextlib.ExitStack() as stack:
            others = [
                stack.enter_context(tempfile.TemporaryFile(dir=self.directory)) for _ in range(1, count)
            ]
            self.files = [_ShardFile(file) for file in (self._result, *others)]
            yield self.files
            if others:
                self._join(others)

    def on_share(self, own: _ShardFile, share: Share) -> None:
        """Raises _SlotsMoved as soon as all shares are known."""
        own.share = share
        shares = [each.share for each in self.files if each.share is not None]
        if len(shares) < len(self.files):
            return
        lacks_databases = shares[0].shard > FIRST_SHARD
        if lacks_databases or not is_partition(each.slots for each in shares):
            raise _SlotsMoved

    def on_part(self, own: _ShardFile, part: bytes, progress: ExportProgress) -> None:
        own.file.write(part)
        own.progress = progress
        total = self.progress
        self.on_progress("exporting keys", total.written_count, total.total_count)

    @property
    def progress(self) -> ExportProgress:
        return ExportProgress(*map(sum, zip(*(astuple(each.progress) for each in self.files), strict=True)))

    def _join(self, others: Sequence[BinaryIO]) -> None:
        """Append the keys of the other files. A database may be selected again, but no library repeated."""
        result = self._result
        header, libraries, _ = _outline_of(result)
        result.seek(-_TRAILER_BYTES, os.SEEK_END)
        for file in others:
            its_header, its_libraries, keys_offset = _outline_of(file)
            header = max(header, its_header)  # the newer formats only add to the older one
            if its_libraries != libraries:
                _warn("the shards have different libraries of functions; the file has those of shard 1")
            if keys_offset is not None:
                result.write(Opcode.SELECT.to_bytes() + b"\0")
                file.truncate(file.seek(-_TRAILER_BYTES, os.SEEK_END))
                file.seek(keys_offset)
                shutil.copyfileobj(file, result)
            file.close()  # this frees its space
        result.write(Opcode.END.to_bytes())
        size_bytes = result.truncate()
        result.seek(0)
        result.write(header)
        checksum = checksum_of(header)
        while data := result.read(_READ_BYTES):
            checksum = checksum_of(data, checksum)
            self.on_progress("joining the shards", result.tell(), size_bytes)
        result.write(checksum)


def _outline_of(file: BinaryIO) -> tuple[bytes, list[bytes], int | None]:
    """Return the header of an exported file, its libraries, and the offset of its keys if it has some."""
    file.seek(0)
    header = file.read(_HEADER_BYTES)
    libraries: list[bytes] = []
    for record in RdbReader(file, "the export", Limits(sys.maxsize, sys.maxsize)).records():
        if record.key is not None:
            return header, libraries, record.offset
        libraries += [command[-1] for command in record.commands]
    return header, libraries, None


def _warn(text: str) -> None:
    sys.stderr.write(f"raftkv: warning: {text}\n")


def export_node(node: Address, target: Path, loader: Loader, *, login: Login) -> None:
    """Export the data of a running cluster. Raises AdminError."""
    request = encode_request("REPLCONF", "export", loader)

    async def find_shards() -> list[Shard]:
        with contextlib.closing(NodeClient(node, login=login, encoding=None)) as client:
            reply, shards = await client.ask(
                request, encode_request(*ASK_SHARDS), seconds_max=_ANSWER_SECONDS_MAX
            )
        if reply != b"OK":
            raise AdminError(f"{node} refuses the export, or is not a raftkv node: {reply}")
        return shards_in(shards, client.address)

    async def download(shard: Shard, output: _Output, own: _ShardFile) -> None:
        address = await reachable_node(shard, login=login)
        with contextlib.closing(NodeClient(address, login=login)) as client:
            await client.ask(request, seconds_max=_ANSWER_SECONDS_MAX)
            reader, writer = client.detach()
        try:
            writer.write(encode_request("SYNC"))
            await _receive(address, reader, output, own)
        finally:
            writer.transport.abort()

    async def download_all(output: _Output) -> None:
        for _ in range(_ATTEMPTS_MAX):
            shards = await find_shards()
            try:
                with output.collecting(len(shards)) as files:
                    await together(
                        download(shard, output, own) for shard, own in zip(shards, files, strict=True)
                    )
                return
            except _SlotsMoved:
                sys.stderr.write("starting over: slots are moving\n")
                await asyncio.sleep(_RETRY_SECONDS)
        raise AdminError("slots keep moving; export when `raftkv shard list` shows no move")

    _store(target, lambda output: asyncio.run(download_all(output)))


async def _receive(node: Address, reader: asyncio.StreamReader, output: _Output, own: _ShardFile) -> None:
    """Read the answer to SYNC; see `server.rdb.export_process`."""
    parser = hiredis.Reader()
    seconds_max = _BEGIN_SECONDS_MAX
    while True:
        try:
            async with asyncio.timeout(seconds_max):
                received = await reader.read(_READ_BYTES)
        except TimeoutError:
            raise AdminError(f"{node} has sent nothing for {seconds_max:.0f} s") from None
        except OSError as failure:
            raise AdminError(f"the connection to {node} broke: {failure_text(failure)}") from None
        if not received:
            raise AdminError(f"{node} closed the connection before the end of the export; see its log")
        seconds_max = _ANSWER_SECONDS_MAX
        parser.feed(received)
        reply: Any
        while (reply := parser.gets()) is not False:
            if reply == b"OK":
                return
            if not isinstance(reply, list):
                raise AdminError(f"{node}: {str(reply).removeprefix('ERR ')}")
            if own.share is None:
                output.on_share(own, Share(reply[0], tuple(map(tuple, reply[1]))))
            else:
                output.on_part(own, reply[0], ExportProgress(*reply[1:]))


def export_backup(selection: Selection, target: Path, loader: Loader) -> None:
    """Export a moment of an archive. Raises AdminError, StorageFailure."""
    _store(target, partial(_convert, selection, loader, None))


@contextlib.contextmanager
def temporary_export(
    selection: Selection, pattern: re.Pattern[bytes] | None, directory: Path
) -> Iterator[Path]:
    """Yield an RDB file in `directory` with the keys of a moment, or with those that match `pattern`.

    Equal arguments give equal files, so an import can continue with another one. Root becomes the owner of
    the directory. Raises AdminError, StorageFailure, OSError.
    """
    interrupt_on_sigterm()  # so that the files are deleted
    with contextlib.ExitStack() as stack, contextlib.ExitStack() as bar:
        on_progress = bar.enter_context(progress_bar(is_logged=True))
        become_owner(directory)
        if not directory.exists():
            directory.mkdir(parents=True)
            stack.callback(directory.rmdir)
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(".part", "raftkv-", directory)))
        path = scratch / "keys.rdb"
        with open(path, "xb+") as file:
            # Unlike the format of Redis, that of Valkey has room for every expiry time of a field.
            _convert(selection, "valkey", pattern, _Output(file, scratch, on_progress))
        bar.close()
        yield path


def _convert(
    selection: Selection, loader: Loader, pattern: re.Pattern[bytes] | None, output: _Output
) -> None:
    """Restore all shards in the output's directory, and write their keys."""
    paths = {}
    with contextlib.ExitStack() as stack:

        def restore(number: int) -> StoredSlots:
            moment = selection.moment_of(number)
            sys.stderr.write(f"reading {describe(moment)}\n")
            paths[number] = stack.enter_context(restored_state(moment, output.directory))
            return read_slots(paths[number])

        shards = visit_shards(selection, restore)
        with output.collecting(len(shards)) as files:
            for (number, slots), own in zip(shards.items(), files, strict=True):
                on_share = partial(output.on_share, own)
                on_part = partial(output.on_part, own)
                try:
                    write_rdb(paths[number], loader, on_share, on_part, slots=slots, pattern=pattern)
                except ExportRefused as refusal:
                    raise AdminError(str(refusal)) from None


def _store(target: Path, produce: Callable[[_Output], None]) -> None:
    """Write a file. It gets its name only when it is complete and durable."""
    directory = target.absolute().parent
    if target.exists():
        raise AdminError(f"{target} already exists; choose another path")
    if not directory.is_dir():
        raise AdminError(f"the directory {directory} does not exist")
    interrupt_on_sigterm()  # so that the unfinished file is deleted
    part_path = target.with_name(f"{target.name}.{secrets.token_hex(4)}.part")
    with progress_bar(is_logged=True) as on_progress:
        become_owner(directory)
        try:
            with open(part_path, "xb+") as file:
                output = _Output(file, directory, on_progress)
                produce(output)
                file.flush()
                os.fsync(file.fileno())
                size_bytes = file.tell()
            if target.exists():  # a hard link would be atomic, but some file systems have none
                raise AdminError(f"{target} was created during the export; choose another path")
            part_path.rename(target)
            sync_directory(directory)
        except OSError as failure:
            raise AdminError(f"{target} can't be written: {failure.strerror}") from None
        finally:
            with contextlib.suppress(OSError):
                part_path.unlink()
    total = output.progress
    sys.stdout.write(f"{target}: {total.written_count} keys, {size_bytes} bytes\n")
    if total.json_count:
        _warn(
            f"{total.json_count} of the keys hold JSON; only a server with a JSON module can load this file"
        )
