"""A node at which batches take turns, instead of clients. It takes the arguments of `raftkv`."""

from __future__ import annotations

from raftkv.cli.main import main
from raftkv.engine.group.pending import PendingBatch, WriteQueue


def rotate_one_batch(queue: WriteQueue) -> list[PendingBatch]:
    """Move only the next batch to the back, so that later writes of its clients overtake it."""
    queue.served = None
    batches = list(queue._batches)
    queue._replace(batches[1:] + batches[:1])
    return []


if __name__ == "__main__":
    WriteQueue.rotate = rotate_one_batch
    main()
