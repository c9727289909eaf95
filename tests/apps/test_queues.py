"""Job queues with their own worker programs: each job runs once, and its result reaches the caller."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable

import arq
import rq
from redis import Redis

from tests.apps.trial import CLIENTS, Trial
from tests.apps.workers import double
from tests.integration.waiting import SECONDS_MAX, wait_until

WORKERS = 2


def run_jobs(trial: Trial, call: Callable[[int], object]) -> None:
    """`call` enqueues a job and returns its result."""

    def step(number: int) -> None:
        assert call(number) == 2 * number

    trial.run(step, in_flight=CLIENTS + WORKERS)
    trial.check_once(trial.jobs_done())


def test_rq_without_results(trial: Trial) -> None:
    queue = rq.Queue(connection=Redis(port=trial.port))
    for _ in range(WORKERS):
        trial.start_module(f"rq.cli worker --quiet --url {trial.url}")

    def step(number: int) -> None:
        job = queue.enqueue(double, number, result_ttl=0)
        wait_until(lambda: not job.exists(job.id, queue.connection), "the worker deletes the finished job")

    trial.run(step, in_flight=CLIENTS + WORKERS)
    trial.check_once(trial.jobs_done())
    assert queue.count == queue.failed_job_registry.count == 0


def test_rq_with_results(trial: Trial) -> None:
    queue = rq.Queue(connection=Redis(port=trial.port))
    for _ in range(WORKERS):
        trial.start_module(f"rq.cli worker --quiet --url {trial.url}")

    def call(number: int) -> object:
        return wait_until(queue.enqueue(double, number).latest_result, "the result").return_value

    run_jobs(trial, call)


def test_celery(trial: Trial) -> None:
    from tests.apps.workers.for_celery import app, job

    trial.start_module(f"celery --quiet --app tests.apps.workers.for_celery worker --concurrency {WORKERS}")
    app.finalize()
    run_jobs(trial, lambda number: job.delay(number).get(SECONDS_MAX, disable_sync_subtasks=False))
    assert app.control.ping(timeout=SECONDS_MAX, limit=1), "broadcasts still reach the worker"


def test_huey(trial: Trial) -> None:
    """Every fourth job goes through the schedule, which Huey reads with a script."""
    from tests.apps.workers.for_huey import job

    trial.start_module(f"huey.bin.huey_consumer tests.apps.workers.for_huey.huey -q -w {WORKERS}")

    def call(number: int) -> object:
        result = job(number) if number % 4 else job.schedule((number,), delay=0.1)
        return result.get(blocking=True, timeout=SECONDS_MAX)

    run_jobs(trial, call)


def test_dramatiq(trial: Trial) -> None:
    from tests.apps.workers.for_dramatiq import broker, job

    timeout_ms = int(SECONDS_MAX * 1000)
    trial.start_module(f"dramatiq tests.apps.workers.for_dramatiq --processes 1 --threads {WORKERS}")
    run_jobs(trial, lambda number: job.send(number).get_result(block=True, timeout=timeout_ms))
    broker.join(job.queue_name, timeout=timeout_ms)


def test_arq(trial: Trial) -> None:
    from tests.apps.workers.for_arq import Settings

    for _ in range(WORKERS):
        trial.start_module("arq tests.apps.workers.for_arq.Settings")

    async def call(number: int) -> object:
        async with await arq.create_pool(Settings.redis_settings) as pool:
            job = await pool.enqueue_job("job", number)
            return await job.result(SECONDS_MAX, poll_delay=0.02)

    run_jobs(trial, lambda number: asyncio.run(call(number)))


def test_sidekiq_protocol(trial: Trial) -> None:
    """Jobs are pushed in MULTI or scheduled in a sorted set. `workers/for_sidekiq.py` takes them."""
    client = Redis(port=trial.port, protocol=3)
    for _ in range(WORKERS):
        trial.start_module("tests.apps.workers.for_sidekiq")

    def step(number: int) -> None:
        job = json.dumps({"class": "Double", "queue": "default", "jid": f"{number:024x}", "args": [number]})
        if number % 4:
            client.pipeline().sadd("queues", "default").lpush("queue:default", job).execute()
        else:
            client.zadd("schedule", {job: time.time()})
        wait_until(lambda: number in trial.jobs_done(), "the end of the job")

    trial.run(step, in_flight=CLIENTS + WORKERS)
    trial.check_once(trial.jobs_done())
    wait_until(lambda: int(client.get("stat:processed")) == len(trial.jobs_done()), "exact statistics")
    assert client.scard("processes") == WORKERS
