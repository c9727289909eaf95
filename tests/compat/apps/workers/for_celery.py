"""The application for Celery. Its action `call` also waits for the result of each task."""

import functools
import os
import sys
from urllib.parse import urlparse

from celery import Celery
from celery.result import AsyncResult

from tests.compat.apps.workers import double, run_steps, sentinels

url = urlparse(os.environ["APP_URL"])
servers = ";".join(f"sentinel://{host}:{port}{url.path}" for host, port in sentinels()) or url.geturl()
app = Celery(broker=servers, backend=servers)
if sentinels():
    app.conf.broker_transport_options = {"master_name": url.hostname}
    app.conf.result_backend_transport_options = {"master_name": url.hostname}


@app.task(name="job")
def job(number: int) -> int:
    return double(number)


def schedule(first: int) -> None:
    for number in range(first, first + 100):
        job.apply_async([number], countdown=0.001, ignore_result=True)


def call(results: dict[int, AsyncResult], number: int) -> None:
    """Enqueue the task when a number is first seen, and wait for its result the second time."""
    if number in results:
        assert results.pop(number).get() == 2 * number, "wrong result"
    else:
        results[number] = job.apply_async([number], task_id=str(number))


if __name__ == "__main__":
    steps = {"send": job.delay, "schedule": schedule, "call": functools.partial(call, {})}
    run_steps(steps[sys.argv[1]])
