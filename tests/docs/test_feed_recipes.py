"""Runs the recipes of docs/use/feeds.md through failovers, outages and gaps."""

import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import takewhile
from types import ModuleType
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftkv.testing import LocalCluster
from tests.support.manual.examples import blocks_of
from tests.support.manual.pages import ROOT
from tests.support.waiting import SECONDS_MAX, wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("feeds")) as cluster:
        yield cluster


@pytest.fixture
def r(cluster: LocalCluster) -> redis.Redis:
    """A client that follows the leader of the emptied cluster."""
    sentinel = redis.Sentinel(cluster.sentinels, sentinel_kwargs={"retry": Retry(NoBackoff(), 0)})
    client = sentinel.master_for("mymaster", decode_responses=True)
    for tag in ("{svc}", "{config}"):
        client.execute_command("RAFT", "FEED", "CREATE", f"{tag}:feed", "PREFIX", f"{tag}/")
    client.flushall()
    return client


@pytest.fixture
def recipes() -> Any:
    """The page's code."""
    module: Any = ModuleType("recipes")
    blocks = blocks_of((ROOT / "docs/use/feeds.md").read_text(encoding="utf-8"))
    exec("\n".join(block.code for block in blocks if block.language == "python"), vars(module))
    return module


def follow_until(updates: Iterator[Any], expected: object) -> None:
    """A watcher also yields while nothing changes, so one that misses a change fails instead of hanging."""
    wait_until(lambda: next(updates) == expected, f"the watcher has {expected}")


def test_the_cache_has_all_types_and_survives_a_failover(
    cluster: LocalCluster, r: redis.Redis, recipes: Any
) -> None:
    r.mset({"{config}/a": "1", b"session:\xff": "not UTF-8"})
    is_over = threading.Event()
    snapshots = recipes.snapshots
    recipes.snapshots = lambda *args: takewhile(lambda _: not is_over.is_set(), snapshots(*args))
    others = set(threading.enumerate())
    config = recipes.Config(r)
    (follower,) = set(threading.enumerate()) - others
    assert config.values == {"{config}/a": "1"}
    r.pipeline().delete("{config}/a").hset("{config}/b", "f", "v").set("{svc}/other", "1").execute()
    cluster.kill_leader()
    recipes.call(r, "JSON.SET", "{config}/c", "$", "[1]")
    expected = {"{config}/b": {"f": "v"}, "{config}/c": "[1]"}
    wait_until(lambda: config.values == expected, "the cache is current")
    is_over.set()
    r.delete("{config}/c")
    follower.join(SECONDS_MAX)
    cluster.restart()


def test_a_cluster_client_waits_for_a_quorum(cluster: LocalCluster, r: redis.Redis, recipes: Any) -> None:
    r.set("{svc}/a", "1")
    leader = cluster.leader()
    followers = [node for node in cluster.nodes if node is not leader]
    errors: list[Exception] = []

    def end_outage(error: Exception) -> None:
        if not errors:
            errors.append(error)
            cluster.restart(*followers)

    options = {"decode_responses": True, "retry": Retry(NoBackoff(), 0), "socket_timeout": SECONDS_MAX}
    with redis.RedisCluster(leader.host, leader.cluster_port, **options) as client:
        updates = recipes.snapshots(client, "{svc}:feed", "{svc}/")
        assert next(updates) == {"{svc}/a": "1"}
        for node in followers:
            node.kill()
        recipes.print = end_outage
        wait_until(lambda: next(updates) == {"{svc}/a": "1"} and errors, "the watcher is back")


def test_an_instance_registers_again_after_its_key_has_expired(r: redis.Redis, recipes: Any) -> None:
    addresses = recipes.addresses(r, "api")
    assert next(addresses) == []
    stopping = threading.Event()
    with ThreadPoolExecutor() as threads:
        registered = threads.submit(recipes.register, r, "api/1", "10.0.0.1:80", stopping, 1500)
        try:
            follow_until(addresses, ["10.0.0.1:80"])
            r.pexpireat("{svc}/api/1", 1)  # as after an outage
            wait_until(lambda: r.exists("{svc}/api/1"), "the instance is back")
            follow_until(addresses, ["10.0.0.1:80"])
        finally:
            stopping.set()
        registered.result()
    follow_until(addresses, [])


@pytest.mark.parametrize(
    "accident", ["PING", "XTRIM {config}:feed MAXLEN 0", "XTRIM {config}:feed MAXLEN 1", "FLUSHDB"]
)
def test_the_mirror_resumes_or_lists_again(r: redis.Redis, recipes: Any, accident: str) -> None:
    r.mset({"{config}/a": "1", "{config}/b": "2"})
    with closing(sqlite3.connect(":memory:")) as db:
        next(recipes.mirror(r, "{config}:feed", "{config}/", db))
        r.pipeline().delete("{config}/a").set("{config}/c", "3").execute()
        r.execute_command(*accident.split())
        next(recipes.mirror(r, "{config}:feed", "{config}/", db))
        expected = {} if accident == "FLUSHDB" else {"{config}/b": "2", "{config}/c": "3"}
        assert dict(db.execute("SELECT * FROM keys")) == expected
