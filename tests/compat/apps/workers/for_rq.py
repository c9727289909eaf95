"""The application for rq."""

import sys
from datetime import UTC, datetime

import rq

from tests.compat.apps.workers import connect, record_and_double, run_steps

JOB = "tests.compat.apps.workers.for_rq.job"


def job(number: int) -> int:
    return record_and_double(rq.get_current_job().connection, number)


def schedule(queue: rq.Queue, first: int) -> None:
    with queue.connection.pipeline() as pipeline:
        for number in range(first, first + 100):
            queue.enqueue_at(datetime.now(UTC), JOB, number, pipeline=pipeline)
        pipeline.execute()


if __name__ == "__main__":
    queue = rq.Queue(connection=connect())
    if sys.argv[1] == "work":
        # The usual worker forks for each job, which takes long. `test_queues.py` runs that one.
        rq.SimpleWorker([queue], connection=queue.connection).work(
            with_scheduler=True, logging_level="WARNING"
        )
    elif sys.argv[1] == "send":
        run_steps(lambda number: queue.enqueue(JOB, number))
    else:
        run_steps(lambda first: schedule(queue, first))
