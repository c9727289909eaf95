"""The application for Huey."""

import os

from huey import RedisHuey

from tests.compat.apps.workers import double, run_steps

huey = RedisHuey(url=os.environ["APP_URL"])
job = huey.task()(double)

if __name__ == "__main__":
    run_steps(job)
