"""Gives this node's report and recent activity to the others, so that any HTTP port can show the cluster.

Each travels as the answer to a QUESTION of the peer protocol, so it can have at most 16 KB.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from typing import Final

import msgspec

from raftkv.engine.transport.handshake import REPORT
from raftkv.server.commands.admin.report import node_report
from raftkv.server.server import Server
from raftkv.server.stats import BOUNDS_NS

#: The question for the `Activity`. An empty question asks for the `NodeReport`.
ACTIVITY: Final = b"activity"
#: Five minutes.
_SAMPLES_MAX: Final = 300
_SLOW_COUNT_MAX: Final = 10
_SLOW_BYTES_MAX: Final = 120


class Sample(msgspec.Struct, array_like=True, gc=False):
    """The requests of this node's clients during about one second."""

    #: Its end, in milliseconds of the Unix epoch.
    time_ms: int
    term: int
    reads_per_second: int
    writes_per_second: int
    #: How long the requests took. 0 if there were none.
    median_us: int
    p99_us: int


class SlowRequest(msgspec.Struct):
    time_s: int
    duration_us: int
    #: The beginning of the request.
    text: str


class Activity(msgspec.Struct):
    """The recent requests of a node's clients, for the console."""

    node_id: int
    cluster_id: bytes
    time_ms: int
    samples: list[Sample]
    slow: list[SlowRequest]


class Reports:
    """Keeps the node's recent samples, and answers the other nodes' questions for its report."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self._samples: deque[Sample] = deque(maxlen=_SAMPLES_MAX)
        self._sampled_ns = server.clock.now_ns()
        #: The histograms of reads and writes at that time; see `Histogram.cumulated`.
        self._reads = self._writes = [0] * (len(BOUNDS_NS) + 1)
        server.engine.links.answer_questions(REPORT, self._on_question)

    def _on_question(self, question: bytes) -> bytes:
        return msgspec.msgpack.encode(self.activity() if question == ACTIVITY else node_report(self.server))

    def on_second(self) -> None:
        """Take a sample."""
        durations = self.server.statistics.durations
        clock = self.server.clock
        reads = durations.read.cumulated()
        writes = list(
            map(sum, zip(durations.write.cumulated(), durations.forwarded.cumulated(), strict=True))
        )
        new_reads = [now - before for now, before in zip(reads, self._reads, strict=True)]
        new_writes = [now - before for now, before in zip(writes, self._writes, strict=True)]
        requests = list(map(sum, zip(new_reads, new_writes, strict=True)))
        now_ns = clock.now_ns()
        seconds = max(now_ns - self._sampled_ns, 1) / 1e9
        self._reads = reads
        self._writes = writes
        self._sampled_ns = now_ns
        self._samples.append(
            Sample(
                clock.wall_ms(),
                self.server.engine.group.core.current_term,
                round(new_reads[-1] / seconds),
                round(new_writes[-1] / seconds),
                quantile_us(requests, 0.5),
                quantile_us(requests, 0.99),
            )
        )

    def activity(self) -> Activity:
        server = self.server
        return Activity(
            node_id=server.settings.config.node_id,
            cluster_id=server.engine.admission.cluster_id,
            time_ms=server.clock.wall_ms(),
            samples=list(self._samples),
            slow=[
                SlowRequest(
                    each.time_s,
                    each.duration_us,
                    b" ".join(each.args)[:_SLOW_BYTES_MAX].decode(errors="replace"),
                )
                for each in server.statistics.slowlog.newest(_SLOW_COUNT_MAX)
            ],
        )


def quantile_us(cumulated: list[int], share: float) -> int:
    """Estimate a quantile of a histogram, as Prometheus does. Return 0 if the histogram is empty."""
    if not cumulated[-1]:
        return 0
    rank = share * cumulated[-1]
    bucket = bisect_left(cumulated, rank)
    if bucket == len(BOUNDS_NS):
        return int(BOUNDS_NS[-1]) // 1000
    low_ns, before = (BOUNDS_NS[bucket - 1], cumulated[bucket - 1]) if bucket else (0, 0)
    within = (rank - before) / (cumulated[bucket] - before)
    return max(1, round((low_ns + within * (BOUNDS_NS[bucket] - low_ns)) / 1000))
