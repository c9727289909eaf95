"""The application for Celery. Its action `call` also waits for the result of each task."""

import os
import sys
from urllib.parse import urlparse

from celery import Celery

from tests.compat.apps.workers import record_and_double, run_steps, sentinel_ports

#: A task can be lost with a server, so callers need a timeout.
RESULT_SECONDS = 5

url = urlparse(os.environ["APP_URL"])
servers = ";".join(f"sentinel://127.0.0.1:{port}{url.path}" for port in sentinel_ports()) or url.geturl()
app = Celery(broker=servers, backend=servers)
if sentinel_ports():
    app.conf.broker_transport_options = {"master_name": url.hostname}
    app.conf.result_backend_transport_options = {"master_name": url.hostname}


@app.task(name="job")
def job(number: int) -> int:
    return record_and_double(app.backend.client, number)


def schedule(first: int) -> None:
    for number in range(first, first + 100):
        job.apply_async([number], countdown=0.001, ignore_result=True)


if __name__ == "__main__":
    steps = {
        "send": job.delay,
        "schedule": schedule,
        "call": lambda number: job.delay(number).get(RESULT_SECONDS),
    }
    run_steps(steps[sys.argv[1]])
