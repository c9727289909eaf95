"""Job queues work off a backlog of due jobs. Some of them move all of these jobs in one script."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from redis import Redis

from tests.compat.apps.application import Application, ask
from tests.support.cluster import Cluster
from tests.support.effort import by_effort

JOBS = by_effort(ci=300, release=10_000)
_PRODUCERS = 3
#: Number of jobs that the action `schedule` adds.
_BATCH = 100


@pytest.fixture
def port(cluster: Cluster) -> int:
    return cluster.followers()[0].standalone_port


@pytest.fixture
def application(cluster: Cluster, port: int) -> Iterator[Application]:
    with Application(cluster.directory, port=port) as made:
        yield made


def schedule(application: Application, library: str, jobs_count: int) -> None:
    def produce(first: int) -> None:
        producer = application.start_producer(library, "schedule")
        for number in range(first * _BATCH, jobs_count, _PRODUCERS * _BATCH):
            assert ask(producer, number) == "ok"

    with ThreadPoolExecutor(_PRODUCERS) as pool:
        list(pool.map(produce, range(_PRODUCERS)))


@pytest.mark.parametrize(
    ("library", "workers"),
    [
        ("rq", 8),
        ("celery", 1),
        ("laravel", 4),
        pytest.param("sidekiq", 1, marks=pytest.mark.needs_tool("sidekiq")),
        pytest.param("bullmq", 4, marks=pytest.mark.needs_tool("node")),
    ],
)
def test_workers_run_each_due_job_once(
    cluster: Cluster, application: Application, library: str, workers: int
) -> None:
    schedule(application, library, JOBS)
    for _ in range(workers):
        application.start_worker(library)
    while (done := len(application.jobs_done())) < JOBS:
        cluster.wait_for(lambda done=done: len(application.jobs_done()) > done, f"more than {done} jobs")
        time.sleep(1)  # reading the journal competes with the workers
    assert sorted(application.jobs_done()) == list(range(JOBS))


@pytest.mark.needs_tool("node")
@pytest.mark.parametrize(
    ("action", "jobs_count"),
    [("clean", JOBS), ("drain", by_effort(ci=JOBS, release=100_000)), ("obliterate", JOBS)],
)
def test_bullmq_empties_its_queue(application: Application, port: int, action: str, jobs_count: int) -> None:
    schedule(application, "bullmq", jobs_count)
    client = Redis(port=port, socket_timeout=60)
    assert client.zcard("bull:jobs:delayed") == len(client.keys("bull:jobs:[0-9]*")) == jobs_count
    assert ask(application.start_producer("bullmq", action), 0) == "ok"
    assert client.zcard("bull:jobs:delayed") == len(client.keys("bull:jobs:[0-9]*")) == 0
