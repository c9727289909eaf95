"""The verdict on the cluster, and the reports that it is made of."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from raftkv.engine.transport.limits import TransportLimits
from raftkv.server.http.cluster_status import cluster_status
from raftkv.server.node_report import Reports, quantile_us
from raftkv.server.stats import Histogram
from tests.support.driven.cluster import three_nodes


@pytest.mark.parametrize(
    ("node_id", "changes", "health", "verdict", "problems"),
    [
        (1, {}, "ok", "serves", []),
        (3, {"disk": "short"}, "degraded", "serves", ["node 3 is short of disk space"]),
        (3, {"disk": "stalled"}, "degraded", "serves", ["node 3 has a disk that does not respond"]),
        (1, {"differing": [2]}, "degraded", "serves", ["node 2 has other data than the majority"]),
        (3, {"applied_index": -1999}, "degraded", "serves", ["node 3 is 2000 entries behind"]),
        (1, {"is_refusing_writes": True}, "failed", "serves only reads", []),
        (3, {"term": 9}, "failed", "does not serve", ["no leader is elected"]),
    ],
)
def test_verdict(
    node_id: int, changes: dict[str, Any], health: str, verdict: str, problems: list[str]
) -> None:
    cluster = three_nodes()
    reports = {each: replace(Reports(cluster[each].server).own(), commit_index=1) for each in cluster.nodes}
    reports[node_id] = replace(reports[node_id], **changes)
    status = cluster_status(cluster[2].server.status(), reports, sentinel_name="mymaster")
    assert (status["health"], status["problems"]) == (health, problems)
    assert status["verdict"] == f"{verdict}: 3 of 3 voters answer"


def test_sample_counts_the_requests_since_the_last_one() -> None:
    cluster = three_nodes()
    reports, durations = Reports(cluster[1].server), cluster[1].server.monitors.durations
    for count in (1, 100):
        durations.read.observe(40_000, 6 * count)
        durations.write.observe(4_000_000, 2 * count)
        durations.forwarded.observe(4_000_000, 2 * count)
        cluster.run(2000)
        reports.on_second()
    sample = reports.own().samples[-1]
    assert (sample.reads_per_second, sample.writes_per_second) == (300, 200)
    assert 25 < sample.median_us <= 50
    assert 2500 < sample.p99_us <= 5000


def test_quantile_beyond_the_last_bound_is_that_bound() -> None:
    histogram = Histogram()
    assert quantile_us(histogram.cumulated(), 0.5) == 0
    histogram.observe(10**12)
    assert quantile_us(histogram.cumulated(), 0.5) == 10_000_000


def test_largest_report_fits_into_an_answer() -> None:
    cluster = three_nodes()
    reports, monitors = Reports(cluster[1].server), cluster[1].server.monitors
    for _ in range(400):
        monitors.slowlog.note([b"\xff" * 500] * 9, time_s=1 << 31, duration_us=1 << 31)
        reports.on_second()
    report = reports.own()
    report.samples = [type(each)(1 << 41, *[1 << 31] * 5) for each in report.samples]
    assert len(msgspec.msgpack.encode(report)) + 1000 < TransportLimits().handshake_bytes_max
