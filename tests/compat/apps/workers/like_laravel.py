"""A queue that uses Redis as Laravel does. The worker exits on any error except a lost connection.

Before each job, one script moves all jobs that are due, however many there are. A second script reserves the
first job, and counts the attempt in its JSON.
"""

import json
import sys
import time

from redis import exceptions

from tests.compat.apps.workers import connect, double, run_steps

JOB_BYTES = 742
RESERVED_SECONDS = 90

MOVE_DUE = """
local source, ready, wakeups = unpack(KEYS)
local due = redis.call('ZRANGEBYSCORE', source, '-inf', ARGV[1])
if #due > 0 then redis.call('ZREMRANGEBYRANK', source, 0, #due - 1) end
for first = 1, #due, 100 do
    redis.call('RPUSH', ready, unpack(due, first, math.min(first + 99, #due)))
end
for _ = 1, #due do redis.call('RPUSH', wakeups, 1) end
return due
"""
RESERVE = """
local reserved, ready, wakeups = unpack(KEYS)
local text = redis.call('LPOP', ready)
if not text then return false end
local job = cjson.decode(text)
job.attempts = job.attempts + 1
text = cjson.encode(job)
redis.call('ZADD', reserved, ARGV[1], text)
redis.call('LPOP', wakeups)
return text
"""

client = connect()


def payload(number: int) -> str:
    job = {"number": number, "attempts": 0, "command": ""}
    job["command"] = "x" * (JOB_BYTES - len(json.dumps(job)))
    return json.dumps(job)


def work_once() -> None:
    for source in ("delayed", "reserved"):
        client.eval(MOVE_DUE, 3, source, "ready", "wakeups", time.time())
    if job := client.eval(RESERVE, 3, "reserved", "ready", "wakeups", time.time() + RESERVED_SECONDS):
        double(json.loads(job)["number"])
        client.zrem("reserved", job)
    else:
        time.sleep(1)


if sys.argv[1] == "send":
    run_steps(lambda number: client.pipeline().rpush("ready", payload(number)).rpush("wakeups", 1).execute())
elif sys.argv[1] == "schedule":
    run_steps(lambda first: client.zadd("delayed", {payload(first + n): time.time() for n in range(100)}))
else:
    while True:
        try:
            work_once()
        except (exceptions.ConnectionError, exceptions.TimeoutError) as error:
            print(error)
            time.sleep(1)
