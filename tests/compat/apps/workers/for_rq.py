"""The application for rq."""

import sys
from datetime import UTC, datetime

import rq

from tests.compat.apps.workers import connect, double, run_steps


def schedule(queue: rq.Queue, first: int) -> None:
    with queue.connection.pipeline() as pipeline:
        for number in range(first, first + 100):
            queue.enqueue_at(datetime.now(UTC), double, number, pipeline=pipeline)
        pipeline.execute()


if __name__ == "__main__":
    queue = rq.Queue(connection=connect())
    if sys.argv[1] == "work":
        # The usual worker forks for each job, which takes long. `test_queues.py` runs that one.
        rq.SimpleWorker([queue], connection=queue.connection).work(
            with_scheduler=True, logging_level="WARNING"
        )
    elif sys.argv[1] == "send":
        run_steps(lambda number: queue.enqueue(double, number))
    else:
        run_steps(lambda first: schedule(queue, first))
