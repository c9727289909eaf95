"""A sliding-window rate limiter, implemented as two custom commands for the Redis server.

raftkv up --set command_modules=examples/rate_limiter.py
redis-cli LIMIT.TAKE user:7 3 60
"""

import time
import uuid

from raftkv.server.scripting.python import Key, Redis, ResponseError, command


@command(name="limit.take")
def take(redis: Redis, key: Key, limit: int, seconds: float = 1.0) -> int:
    """Count a request against a quota of `limit` per `seconds`. Return the remaining quota."""
    if limit < 1 or not 0.001 <= seconds <= 86_400:
        raise ResponseError("limit must be positive, and the window must be between 1 millisecond and 1 day")
    now = time.time()  # only the leader runs this, so clocks and random numbers are safe to use
    redis.call("ZREMRANGEBYSCORE", key, "-inf", now)
    used: int = redis.call("ZCARD", key)
    if used >= limit:
        raise ResponseError(f"LIMITED rate limit of {limit} requests exceeded")
    redis.call("ZADD", key, now + seconds, uuid.uuid4().bytes)
    redis.call("PEXPIRE", key, round(seconds * 1000))
    return limit - used - 1


@command(name="limit.used", readonly=True)
def count_used(redis: Redis, key: Key) -> int:
    """Return the number of requests in the current window."""
    used: int = redis.call("ZCOUNT", key, f"({time.time()}", "+inf")
    return used
