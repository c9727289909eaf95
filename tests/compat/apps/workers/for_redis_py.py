"""A list-based queue using redis-py. The worker exits on any error except a lost connection."""

import sys
import time

from redis import exceptions

from tests.compat.apps.workers import connect, double, run_steps

client = connect()
if sys.argv[1] == "send":
    run_steps(lambda number: client.rpush("jobs", number))
else:
    while True:
        try:
            if popped := client.blpop(["jobs"], timeout=2):
                double(int(popped[1]))
        except (exceptions.ConnectionError, exceptions.TimeoutError) as error:
            print(error)
            time.sleep(0.1)
