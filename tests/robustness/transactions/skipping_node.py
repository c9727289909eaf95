"""A node that drops only the next write of a client that has left. It takes the arguments of `raftkv`."""

from __future__ import annotations

from collections.abc import Set

from raftkv.cli.main import main
from raftkv.engine.group.pending import PendingBatch, Source, WriteQueue

_drop_clients = WriteQueue.drop_clients


def drop_next_writes(queue: WriteQueue, source: Source, client_ids: Set[int]) -> list[PendingBatch]:
    """Leave a gap in the writes of this node's clients."""
    for batch in queue._own if source is None else ():
        if batch.count > len(client_ids) and not client_ids.isdisjoint(batch.client_ids()):
            return [batch.take(dict.fromkeys(client_ids, 1))]
    return _drop_clients(queue, source, client_ids)


if __name__ == "__main__":
    WriteQueue.drop_clients = drop_next_writes
    main()
