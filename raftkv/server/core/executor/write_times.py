"""Records how long writes take, from their submission to their reply, and reports the slow ones.

The work is done once per batch. The histograms count all its commands. SLOWLOG gets its oldest command.
INFO and LATENCY HISTOGRAM count the whole batch under the name of one of its commands.
"""

from __future__ import annotations

import logging
from typing import Final

from raftkv.engine.group.clock import Clock
from raftkv.engine.group.forwarding import BatchResult
from raftkv.engine.group.pending import PendingBatch
from raftkv.engine.transport.rate_limited_log import RateLimitedLog
from raftkv.server.core.config.runtime import ServerSettings
from raftkv.server.core.session.session import Session
from raftkv.server.core.stats import Statistics

log = logging.getLogger(__name__)

#: Minimum time between two log lines about slow writes.
_LINE_INTERVAL_MS: Final = 5000

#: (client, name of its last request, command): the first command of a batch, as it was submitted.
OldestWrite = tuple[Session, bytes, list[bytes]]


class WriteTimes:
    """Measures the latency of the writes that this node has proposed, or forwarded to the leader."""

    def __init__(self, settings: ServerSettings, statistics: Statistics, clock: Clock) -> None:
        self._settings = settings
        self._statistics = statistics
        self._clock = clock
        self._limited_log = RateLimitedLog(log, interval_ms=_LINE_INTERVAL_MS, clock_ns=clock.now_ns)

    def deliver(self, result: BatchResult, now_ns: int) -> None:
        """Send the replies to a stored batch of writes. Record its latency, and log it if it was slow."""
        batch = result.batch
        was_answered = batch.is_answered
        oldest: OldestWrite | None = batch.oldest
        sub_batches = batch.sub_batches
        result.deliver(is_stored=True)
        if was_answered or result.replies is None:
            return
        durations = self._statistics.durations
        config = self._settings.config
        # A batch that has only commands from other nodes has no `begin_ns`.
        took_ns = now_ns - (batch.begin_ns or batch.proposed_ns)
        if batch.synced_ns:
            durations.commit.observe((batch.committed_ns or now_ns) - batch.proposed_ns)
        (durations.write if batch.synced_ns else durations.forwarded).observe(took_ns, batch.count)
        is_slow = 0 < config.slow_request_ms * 1_000_000 <= took_ns
        if is_slow:
            self._limited_log.warn("slow", _slow_line(batch, took_ns, now_ns), extra={"event": "slow_write"})
        if oldest is None:
            return
        session, name, args = oldest
        table = session.node.commands
        # None if the command was turned into an internal one, as EXEC and ACL SETUSER are.
        spec = table.find(args)
        name = name if spec is None else spec.name
        # The slow log's own threshold alone is too low for this: on many disks, each fsync would exceed it.
        if is_slow and 0 <= config.slowlog_slower_than_us * 1000 <= took_ns:
            self._statistics.slowlog.note(
                name.split(b"|") if spec is None or spec.has_secrets else args,
                time_s=self._clock.wall_ms() // 1000,
                duration_us=took_ns // 1000,
                address=session.connection.address,
                client_name=session.name,
            )
        # The clock picks a command at random. Always taking the oldest would miss the rest of a pipeline.
        command_choice, sub_batch_choice = divmod(now_ns // 1000, len(sub_batches))
        commands = sub_batches[sub_batch_choice].commands
        chosen = table.find(commands[command_choice % len(commands)])
        self._statistics.timings[name if chosen is None else chosen.name].add(took_ns, batch.count)


def _slow_line(batch: PendingBatch, took_ns: int, now_ns: int) -> str:
    """Return the log message for a slow batch of writes, with the time spent in each phase.

    The local fsync and the replication to a majority run in parallel, so their times overlap.
    """
    assert batch.entry_id is not None, "an applied batch has no entry"
    proposed_ns = batch.proposed_ns
    phases = {"waiting": took_ns - (now_ns - proposed_ns)}
    if batch.synced_ns:
        committed_ns = batch.committed_ns or now_ns
        phases["own disk"] = batch.synced_ns - proposed_ns
        phases["majority"] = committed_ns - proposed_ns
        phases["applying"] = now_ns - max(batch.synced_ns, committed_ns)
    else:
        phases["forwarded"] = now_ns - proposed_ns
    count = batch.count + batch.forwarded_count
    return (
        f"slow write {batch.entry_id.term}.{batch.entry_id.index}, {count} command{'s' * (count != 1)}, "
        f"{took_ns // 1_000_000} ms: " + ", ".join(f"{ns // 1_000_000} {name}" for name, ns in phases.items())
    )
