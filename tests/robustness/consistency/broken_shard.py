"""A node that sends moving rows, but not their later changes. It takes the arguments of `raftkv`.

A run with `--shards` and these nodes must detect the lost writes.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.cli.main import main
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.sharding.state import pieces
from raftkv.server.sharding.state.table import CopyPosition, Outgoing


def no_changed_keys(
    stored: Keyspace, outgoing: Outgoing, position: CopyPosition, read_log: pieces.ReadLog, room_bytes: int
) -> Iterator[bytes | None]:
    del outgoing, read_log, room_bytes
    yield from [None] * (stored.index - position.index)


if __name__ == "__main__":
    pieces._changed_keys = no_changed_keys
    main()
