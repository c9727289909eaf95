"""Adds two feeds, a search index and a live export to the stage with shards.

The export copies the keys of all clients to a real Redis. It selects database 0, which leaves out the index,
because that server has no search module.

A restore loses acknowledged writes, which the checkers of histories would report. So one shard is restored
at the end, after the clients have stopped.
"""

import asyncio
import contextlib
import os
import random
import shutil
from pathlib import Path
from typing import Any, Final

from raftkv.admin.connection import as_map
from raftkv.server.core.keyspace.slots import slot_of
from tests.robustness.consistency.feature_clients import (
    FEED_PREFIX,
    INDEX_CREATION,
    Counter,
    Incrementer,
    Mirror,
    Searcher,
    has_each_once,
    query_for,
)
from tests.robustness.consistency.sharded_stage import ShardedStage
from tests.support.histories.client_modes import CLUSTER, READONLY
from tests.support.histories.options import MissingPrerequisite, say
from tests.support.histories.recorder import Recorder
from tests.support.histories.stage import fork
from tests.support.histories.workload import Client
from tests.support.processes.cli import raftkv, start_raftkv
from tests.support.processes.cluster import Cluster
from tests.support.processes.importing import url_of
from tests.support.processes.programs import running_redis
from tests.support.waiting import SECONDS_MAX
from tests.support.wire import ask

#: The slot of this hash tag stays in shard 1.
_STAYING: Final = b"{staying}"
#: The stream of the second feed migrates.
_FEEDS: Final = (_STAYING + b"feed", ShardedStage.tags[0] + b"feed")
_COUNTERS_PER_TAG: Final = 2
#: A mirror reads many events at once, so it needs fewer requests than other clients.
_MIRROR_SLOWNESS: Final = 5
_INCREMENT: Final = "redis.call('INCR', KEYS[1]); return redis.call('HINCRBY', KEYS[2], 'count', 1)"


class FeatureStage(ShardedStage):
    """Checks that no migration, fault or restore makes a feed, a query or an export wrong."""

    def __init__(self, directory: Path, **options: Any) -> None:
        if shutil.which("redis-server") is None:
            raise MissingPrerequisite("needs the program redis-server")
        super().__init__(directory, **options)
        self._counter_tags = (*self.tags, _STAYING)
        self._counters = [Counter(*each) for each in enumerate(self._counter_tags * _COUNTERS_PER_TAG)]
        self._export_log = directory / "export.log"
        self._processes = contextlib.ExitStack()

    async def prepare(self) -> None:
        await super().prepare()
        await asyncio.to_thread(self._define)
        self._fallback_port = await asyncio.to_thread(
            self._processes.enter_context, running_redis(self._directory)
        )
        await asyncio.to_thread(self._start_export)

    def _define(self) -> None:
        def has_index() -> bool:
            self._cluster.nodes[0].ask(*INDEX_CREATION.split())  # its outcome may be unknown
            return all(node.ask("FT._LIST") == [b"counters"] for node in self._cluster.nodes)

        self._cluster.wait_for(has_index, "all nodes have the index")
        for counter in self._counters:
            self._ask("HSET", counter.document, "id", counter.id, "count", 0)
        for feed in _FEEDS:
            self._ask("RAFT", "FEED", "CREATE", feed, "PREFIX", FEED_PREFIX)
        self._first_positions = {feed: self._ask("RAFT", "FEED", "SYNC", feed) for feed in _FEEDS}

    def _start_export(self, *options: str) -> None:
        self._export_log.write_text("")
        export = start_raftkv("export", *self._export_arguments(), "--follow", *options, log=self._export_log)
        self._export = self._processes.enter_context(export)

        def is_following() -> bool:
            self._assert_export_runs()
            return "following" in self._export_log.read_text()

        self._cluster.wait_for(is_following, "the export has copied all keys")

    def _export_arguments(self) -> tuple[str, ...]:
        return url_of(self._fallback_port), "--db", "0", *self._node_option()

    def _node_option(self) -> tuple[str, str]:
        return "--node", ",".join(f"{node.host.address}:{node.port}" for node in self._cluster.shard(1).nodes)

    def _run(self, *arguments: str) -> None:
        done = raftkv(*arguments, cwd=self._directory)
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"

    def _assert_export_runs(self) -> None:
        assert self._export.poll() is None, f"the export has stopped:\n{self._export_log.read_text()}"

    def clients(self, cluster: Cluster, recorder: Recorder, source: random.Random) -> list[Client]:
        counters = self._counters
        incrementers = [
            Incrementer(
                f"incrementer-{tag.decode()}",
                CLUSTER,
                cluster.nodes,
                fork(source),
                recorder,
                counters=[each for each in counters if each.tag == tag],
            )
            for tag in self._counter_tags
        ]
        self._searcher = Searcher(
            "searcher", READONLY, cluster.nodes, fork(source), recorder, counters=counters
        )
        self._mirrors = [
            Mirror(
                f"mirror-{feed.decode()}",
                CLUSTER,
                cluster.nodes,
                fork(source),
                recorder,
                counters=counters,
                feed=feed,
                position=position,
            )
            for feed, position in self._first_positions.items()
        ]
        for mirror in self._mirrors:
            mirror.slow_down(_MIRROR_SLOWNESS)
        return [*super().clients(cluster, recorder, source), *incrementers, self._searcher, *self._mirrors]

    async def audit(self, cluster: Cluster, recorder: Recorder, source: random.Random) -> None:
        await super().audit(cluster, recorder, source)
        try:
            await asyncio.to_thread(self._finish_export)
            events_count = await asyncio.to_thread(self._compare_counters)
            number = await asyncio.to_thread(self._check_restore, source.choice(self._counters))
        except AssertionError as failure:
            recorder.complaints.append(f"at the end: {failure}")
            return
        recorder.stats.ledger_lines += [
            f"each feed had {events_count} changes once and in order",
            f"{self._searcher.answered_count} queries found each acknowledged write once",
            "the finished export equals the database",
            f"shard {number} was restored: the feeds announced that, and the export stopped",
        ]

    def _finish_export(self) -> None:
        """The command waits until late writes have ended, and then compares all keys."""
        self._assert_export_runs()
        timeout = f"--timeout={0.75 * SECONDS_MAX:.0f}"
        self._run("export", "finish", *self._export_arguments(), timeout)
        assert self._export.wait(SECONDS_MAX) == 0, self._export_log.read_text()

    def _compare_counters(self) -> int:
        """Compare the mirrors, the index and the fallback with the database. Return the number of changes."""
        counters = self._counters
        values = self._values()
        for counter in counters:
            assert values[counter.string] >= counter.acknowledged, f"{counter} has lost a write: {values}"
            counter.acknowledged = values[counter.string]
        for mirror in self._mirrors:
            self._ask("RAFT", "FEED", "SYNC", mirror.feed)
            mirror.apply(self._ask(*mirror.request))
            assert mirror.values == values, f"feed {mirror.feed!r} has {mirror.values} instead of {values}"
        copied = self._exported_values()
        assert copied == values, f"the export has {copied} instead of {values}"
        query = query_for(counters)
        reply = self._ask(*query)
        assert has_each_once(reply, counters), f"search: {query} found {reply}"
        return sum(values.values())

    def _values(self) -> dict[bytes, int]:
        return {each.string: int(self._ask("GET", each.string) or 0) for each in self._counters}

    def _exported_values(self) -> dict[bytes, int]:
        return {
            each.string: int(ask(self._fallback_port, "GET", each.string) or 0) for each in self._counters
        }

    def _increment_all(self) -> None:
        """Increment each counter exactly once, even if a request is repeated."""
        for counter in self._counters:
            token = counter.tag + os.urandom(8).hex().encode()
            script = "EVAL", _INCREMENT, 2, counter.string, counter.document
            counter.acknowledged = self._ask("ONCE", token, 600_000, *script)

    def _check_restore(self, lost: Counter) -> int:
        """Restore the shard of `lost` from a backup that lacks its last write. Return the shard's number."""
        slots_by_shard = {row["shard"]: row["slots"] for row in self._cluster.listed()}

        def shard_of(counter: Counter) -> int:
            slot = slot_of(counter.tag)
            return next(n for n, ranges in slots_by_shard.items() if any(a <= slot <= b for a, b in ranges))

        number = shard_of(lost)
        self._start_export("--replace", "--yes")
        self._run("backup", "backup", "--shard", str(number), *self._node_option())
        self._increment_all()
        newer = self._values()
        self._cluster.wait_for(lambda: self._exported_values() == newer, "the export has the last writes")
        self._restore(self._cluster.shard(number))

        for counter in self._counters:
            counter.acknowledged -= shard_of(counter) == number
        values = self._values()
        assert values == {each.string: each.acknowledged for each in self._counters}, f"restored: {values}"
        assert self._export.wait(SECONDS_MAX) != 0, self._export_log.read_text()
        assert "may have newer data" in " ".join(self._export_log.read_text().split())
        assert self._exported_values() == newer, "the export has overwritten newer data"
        for mirror in self._mirrors:
            last_id = self._ask("RAFT", "FEED", "SYNC", mirror.feed)
            ((_, entries),) = self._ask(*mirror.request)
            events = [as_map(fields)[b"event"] for _, fields in entries]
            assert b"reset" in events, f"feed {mirror.feed!r} has not announced the restore: {entries}"
            mirror.position = last_id
            mirror.values = dict(values)

        self._start_export("--replace", "--yes")
        self._increment_all()
        self._finish_export()
        self._compare_counters()
        return number

    def _restore(self, shard: Cluster) -> None:
        """Follow the manual's steps to restore one shard."""
        for node in shard.nodes:
            node.kill()
        for node in shard.nodes:
            shutil.rmtree(node.data_dir)
            self._run("restore", "backup", "--config", str(node.directory / "node.toml"))
        shard.start()

        def is_repaired() -> bool:
            """The repair fails while a shard has no leader, and is safe to repeat."""
            done = raftkv("shard", "repair", *self._node_option(), cwd=self._directory)
            say(f"shard repair: {done.stdout}{done.stderr}")
            return done.returncode == 0

        self._cluster.wait_for(is_repaired, "the restored shard is repaired")
        self._cluster.wait_until_healthy()

    async def close(self) -> None:
        self._processes.close()
        await super().close()
