"""The application for Dramatiq."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from tests.compat.apps.workers import double

broker = RedisBroker(url=os.environ["APP_URL"])
broker.add_middleware(Results(backend=RedisBackend(url=os.environ["APP_URL"])))
dramatiq.set_broker(broker)
job = dramatiq.actor(double, store_results=True)
