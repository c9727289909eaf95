"""Uses Redis as Sidekiq does: heartbeats in MULTI, a script for the schedule, BRPOP for jobs."""

import json
import os
import time

from redis import Redis

from tests.apps.workers import double

TAKE_DUE = """
local due = redis.call('ZRANGE', KEYS[1], '-inf', ARGV[1], 'BYSCORE', 'LIMIT', 0, 1)[1]
return due and redis.call('ZREM', KEYS[1], due) == 1 and due
"""

client = Redis.from_url(os.environ["APP_URL"], protocol=3)
take_due = client.register_script(TAKE_DUE)
name = f"worker:{os.getpid()}"
while True:
    beat = client.pipeline().sadd("processes", name).hset(name, "beat", time.time()).expire(name, 60)
    beat.rpop(f"{name}-signals").execute()
    while due := take_due(["schedule"], [time.time()]):
        client.lpush("queue:default", due)
    if popped := client.brpop(["queue:critical", "queue:default"], timeout=0.2):
        double(*json.loads(popped[1])["args"])
        client.incr("stat:processed")
