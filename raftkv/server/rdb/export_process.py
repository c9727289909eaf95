"""The process that writes the whole answer to SYNC to its standard output.

    python -m raftkv.server.rdb.export_process CHECKPOINT FORM

For redis-cli, FORM is "keys" or "functions". The size is not known at first, so a random mark ends the file:

    $EOF:mark 40 \\r\\n | file | mark 40

For `raftkv export`, FORM is a `Loader`. The answer then consists of replies, so that it can also carry the
progress, and an error at any point:

    [shard, [[first slot, end] ...]]
    [part of the file, written keys, all keys, written keys with JSON] ... | OK
"""

from __future__ import annotations

import secrets
import signal
import sys
from dataclasses import astuple
from pathlib import Path
from typing import BinaryIO, cast

from raftkv.engine.storage.errors import StorageFailure
from raftkv.server.core.resp.replies import OK, Error, encode
from raftkv.server.rdb.file_writer import ExportProgress, ExportRefused, Loader, Share, write_rdb


def write_answer(checkpoint: Path, form: str, out: BinaryIO) -> None:
    """Write the answer to SYNC, with an RDB file of the RocksDB `checkpoint`, to `out`.

    `form` is "keys" or "functions" for redis-cli, and a `Loader` for `raftkv export`. Raises StorageFailure
    if the checkpoint can't be read, after writing an error reply if the form allows one. Raises OSError if
    `out` fails.
    """
    is_marked = form in ("keys", "functions")
    mark = secrets.token_hex(20).encode()
    has_begun = False

    def on_share(share: Share) -> None:
        if not is_marked:
            out.write(encode([share.shard, [list(slots) for slots in share.slots]], 2))
            out.flush()

    def on_part(part: bytes, progress: ExportProgress) -> None:
        nonlocal has_begun
        if is_marked and not has_begun:
            out.write(b"$EOF:%b\r\n" % mark)
        has_begun = True
        out.write(part if is_marked else encode([part, *astuple(progress)], 2))

    try:
        loader = "redis" if is_marked else cast(Loader, form)
        write_rdb(checkpoint, loader, on_share, on_part, has_keys=form != "functions")
        out.write(mark if is_marked else encode(OK, 2))
    except ExportRefused as refusal:
        out.write(encode(Error(f"ERR {refusal}"), 2))
    except StorageFailure as failure:
        if not (is_marked and has_begun):
            out.write(encode(Error(f"ERR {failure}"), 2))
        raise


if __name__ == "__main__":
    # End silently if the node has closed the pipe, or was stopped from a terminal.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    write_answer(Path(sys.argv[1]), sys.argv[2], sys.stdout.buffer)
