"""The application for Celery."""

import os

from celery import Celery

from tests.apps.workers import double

app = Celery(broker=os.environ["APP_URL"], backend=os.environ["APP_URL"])
job = app.task(double)
