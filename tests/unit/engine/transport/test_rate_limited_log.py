"""Rate limits of log lines about peers."""

from __future__ import annotations

import logging

import pytest

from raftkv.engine.transport.rate_limited_log import RateLimitedLog
from tests.support.clock import DrivenClock


@pytest.fixture
def clock() -> DrivenClock:
    return DrivenClock()


@pytest.fixture
def complaints(clock: DrivenClock) -> RateLimitedLog:
    return RateLimitedLog(logging.getLogger("complaints"), interval_ms=1000, clock_ns=clock.now_ns)


def test_a_repeated_line_is_left_out_and_counted(
    complaints: RateLimitedLog, clock: DrivenClock, caplog: pytest.LogCaptureFixture
) -> None:
    """A peer must not fill the disk."""
    for ms in (0, 1, 998, 1, 1500):
        clock.advance(ms)
        complaints.warn("key", "text")
    assert caplog.messages == ["text", "text (2 similar lines omitted)", "text"]


def test_lines_of_other_keys_are_written(
    complaints: RateLimitedLog, caplog: pytest.LogCaptureFixture
) -> None:
    """Only lines with the same key are suppressed."""
    complaints.warn("a", "one")
    complaints.warn("b", "two")
    assert caplog.messages == ["one", "two"]


def test_what_is_remembered_is_bounded(complaints: RateLimitedLog, caplog: pytest.LogCaptureFixture) -> None:
    """The oldest key is forgotten, so its next line is written."""
    complaints.warn("first", "again")
    for count in range(256):
        complaints.warn(f"key {count}", "filler")
    complaints.warn("key 255", "left out")
    complaints.warn("first", "again")
    assert caplog.messages.count("again") == 2
    assert "left out" not in caplog.messages
