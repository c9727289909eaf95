"""Measures how Sentinel clients recover when the server that they are connected to fails.

`python -m tests.compat.apps.failover` prints a table for raftkv and for real Redis with real Sentinels.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from subprocess import Popen

from redis import Redis

from tests.compat.apps.application import Application, ask
from tests.compat.apps.servers import DOWN_AFTER_MS, HOSTS, Servers, running_raftkv, running_redis
from tests.support.waiting import SECONDS_MAX, wait_until

#: The library and the action of each client.
CLIENTS = {
    "redis-py": ("redis-py", "send"),
    "ioredis": ("ioredis", "send"),
    "node-redis": ("node-redis", "send"),
    "BullMQ": ("bullmq", "send"),
    "Sidekiq": ("sidekiq", "send"),
    "Celery": ("celery", "send"),
    "Celery, waiting for results": ("celery", "call"),
}
FAULTS = ("kill", "cut")
_STEP_SECONDS = 0.1
#: A client works if this many of its jobs were done, before the fault and again after it.
_JOBS_MIN = 20


@dataclass(frozen=True, slots=True)
class Outcome:
    """The effect of a failover on one client."""

    #: The longest gap between two jobs recorded on the new master. None if the client did not recover.
    pause_s: float | None
    #: Number of acknowledged jobs that are missing on the new master.
    lost: int
    #: The errors of the producer.
    errors: Counter[str]
    #: The programs that exited.
    ended: list[str]

    def __str__(self) -> str:
        pause = "no recovery" if self.pause_s is None else f"{self.pause_s:.1f} s"
        return pause + (f", {self.lost} lost" if self.lost else "") + (", exits" if self.ended else "")


def measure(
    servers: Servers, directory: Path, fault: str, seconds_max: float = SECONDS_MAX
) -> dict[str, Outcome]:
    """Kill or partition the master's host, and wait up to `seconds_max` for all clients to recover.

    The clients query that host's Sentinel first, which is the worst case. The fault is never repaired.
    """
    first = servers.master()
    sentinels = [servers.sentinel_ports[host] for host in sorted(HOSTS, key=lambda host: host != first)]
    with ThreadPoolExecutor(len(CLIENTS)) as pool, contextlib.ExitStack() as stack:
        applications = {}
        errors = {}
        for db, (name, (library, action)) in enumerate(CLIENTS.items()):
            application = stack.enter_context(Application(directory, sentinels=sentinels, db=db))
            application.start_worker(library)
            applications[name] = application
            errors[name] = pool.submit(_produce, application.start_producer(library, action))
        for name, application in applications.items():
            wait_until(lambda each=application: len(each.jobs_done()) >= _JOBS_MIN, f"jobs of {name}")

        victim = servers.master()
        began_s = time.time()
        if fault == "kill":
            servers.kill(victim)
        else:
            servers.network.isolate(victim)
        port = servers.ports[servers.master([host for host in HOSTS if host != victim])]
        # Jobs before this time may have been in flight during the fault.
        elected_s = time.time()
        stores = {
            name: stack.enter_context(Redis(port=port, db=each.db)) for name, each in applications.items()
        }

        outcomes = {}
        while waiting := [name for name in CLIENTS if name not in outcomes]:
            time.sleep(1)
            for name in waiting:
                has_recovered = sum(float(at) > elected_s for at in stores[name].hvals("done")) >= _JOBS_MIN
                if not has_recovered and time.time() < began_s + seconds_max:
                    continue
                ended = applications[name].ended()
                applications[name].close()
                done = {int(number): float(at) for number, at in stores[name].hgetall("done").items()}
                times = [began_s, *sorted(at for at in done.values() if at > began_s)]
                pauses = (later - earlier for earlier, later in itertools.pairwise(times))
                lost = len(set(applications[name].jobs_done()) - done.keys())
                outcomes[name] = Outcome(
                    max(pauses) if has_recovered else None, lost, errors[name].result(), ended
                )
        return outcomes


def _produce(producer: Popen[str]) -> Counter[str]:
    """Send jobs until the producer exits. Return its errors."""
    errors: Counter[str] = Counter()
    numbers = itertools.count()
    while outcome := ask(producer, next(numbers)):
        if outcome != "ok":
            errors[outcome[:100]] += 1
        time.sleep(_STEP_SECONDS)
    return errors


def main() -> None:
    """Print the table. The programs write their errors to standard error."""
    systems = {"raftkv": running_raftkv, "Redis": running_redis}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--system", choices=systems, help="test only this system")
    parser.add_argument("--fault", choices=FAULTS, help="inject only this fault")
    parser.add_argument("--seconds", type=float, default=150, help="how long to wait for a recovery")
    options = parser.parse_args()
    columns = {}
    for fault, system in itertools.product(FAULTS, systems):
        if options.fault in (None, fault) and options.system in (None, system):
            with tempfile.TemporaryDirectory() as directory, systems[system](Path(directory)) as servers:
                columns[f"{fault}: {system}"] = measure(servers, Path(directory), fault, options.seconds)
    for title, outcomes in columns.items():
        for name, outcome in outcomes.items():
            for error, count in outcome.errors.most_common(2):
                print(f"{title}, {name}: {count} times {error}")
    print(f"\nThe longest pause. Redis has down-after-milliseconds {DOWN_AFTER_MS}; its default is 30000.\n")
    print(f"| client | {' | '.join(columns)} |\n|---|{'---|' * len(columns)}")
    for name in CLIENTS:
        print(f"| {name} | {' | '.join(str(outcomes[name]) for outcomes in columns.values())} |")


if __name__ == "__main__":
    main()
