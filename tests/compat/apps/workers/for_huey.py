"""The application for Huey."""

import os

from huey import RedisHuey

from tests.compat.apps.workers import double

huey = RedisHuey(url=os.environ["APP_URL"])
job = huey.task()(double)
