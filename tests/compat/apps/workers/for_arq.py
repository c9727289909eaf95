"""The application for arq."""

import os

from arq.connections import RedisSettings

from tests.compat.apps.workers import double


async def job(_context: object, number: int) -> int:
    return double(number)


class Settings:
    functions = (job,)
    redis_settings = RedisSettings.from_dsn(os.environ["APP_URL"])
    poll_delay = 0.02
