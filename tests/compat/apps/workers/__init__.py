"""The worker and producer programs of the tested applications.

`tests/compat/apps/application.py` describes their arguments and environment.
"""

import os
import sys
import time
from collections.abc import Callable
from urllib.parse import urlparse

from redis import Redis, Sentinel


def double(number: int) -> int:
    """The job of all queues. It records each run in a file, so the count does not depend on the server."""
    time.sleep(float(os.environ["APP_JOB_SECONDS"]))
    with open(os.environ["APP_JOURNAL"], "a") as journal:
        journal.write(f"{number}\n")
    return 2 * number


def sentinels() -> list[tuple[str, int]]:
    """Return the addresses of the Sentinels, or nothing if the application does not use them."""
    addresses = (address.split(":") for address in os.environ["APP_SENTINELS"].split())
    return [(host, int(port)) for host, port in addresses]


def connect() -> Redis:
    """Return a client with default settings."""
    url = urlparse(os.environ["APP_URL"])
    db = int(url.path.removeprefix("/"))
    if addresses := sentinels():
        return Sentinel(addresses).master_for(url.hostname, db=db)
    return Redis(url.hostname, url.port, db)


def run_steps(step: Callable[[int], object]) -> None:
    """Run the step for each number on standard input, and print "ok" or the error."""
    for line in sys.stdin:
        try:
            step(int(line))
        except Exception as error:  # noqa: BLE001 (the test checks it)
            print(type(error).__name__, *str(error).split(), flush=True)
        else:
            print("ok", flush=True)
