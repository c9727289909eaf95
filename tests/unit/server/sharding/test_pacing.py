"""A slot migration leaves the clients of its leaders the time that they need."""

from typing import cast

import pytest

from raftkv.engine.group.group import Group
from raftkv.server.sharding.pacing import PAUSE_NS_MAX, Usage, UsageMeter, next_chunk_ns, next_scale
from tests.support.clock import MILLISECOND, DrivenClock
from tests.support.driven.cluster import single_node

IDLE = Usage(0, 0)


def period_ms(source: Usage, target: Usage, *, round_trip_ms: int = 20, late_ms: int = 0) -> float:
    """Return the time from the start of one chunk to the start of the next, for a share of 20%."""
    now_ns = round_trip_ms * MILLISECOND
    due_ns = -late_ms * MILLISECOND
    return next_chunk_ns(source, target, due_ns=due_ns, began_ns=0, now_ns=now_ns, share_percent=20) / 1e6


class Leader:
    """The parts of a `Group` that a meter reads."""

    def __init__(self) -> None:
        self.clock = DrivenClock()
        self.iterating_ns = 0
        self.meter = UsageMeter(cast(Group, self))

    def time_iterations(self) -> None:
        pass

    def spend(self, ms: int, *, cores: float, iterating: float = 0) -> None:
        self.clock.advance(ms)
        self.clock.waited_ns += round(ms * MILLISECOND * (1 - cores))
        self.iterating_ns += round(ms * MILLISECOND * iterating)

    def chunk(self) -> Usage:
        """Work on a chunk for 20 ms, all of them CPU time."""
        self.meter.begin_chunk()
        self.spend(20, cores=1, iterating=1)
        self.meter.end_work()
        return self.meter.usage()


@pytest.mark.parametrize(
    ("cores", "iterating", "load_percent"),
    [(0, 0, 0), (0.2, 0.1, 0), (0.425, 0.2, 50), (0.9, 0.1, 100), (0.2, 0.7, 100)],
    ids=["idle", "light", "medium", "saturated by parsing", "saturated under a CPU quota"],
)
def test_the_load_is_the_work_between_chunks(cores: float, iterating: float, load_percent: int) -> None:
    leader = Leader()
    leader.spend(80, cores=cores, iterating=iterating)
    for _ in range(2):  # the second chunk follows without a gap
        assert leader.chunk() == Usage(20 * MILLISECOND, load_percent)


def test_only_lasting_work_in_the_short_gaps_between_chunks_is_load() -> None:
    leader = Leader()
    loads = []
    for _ in range(12):
        leader.spend(5, cores=1)
        loads.append(leader.chunk().load_percent)
    assert loads[:2] == [0, 0]
    assert loads[-1] == 100


def test_a_group_counts_the_time_of_its_iterations_on_request() -> None:
    node = single_node()
    node.clock.step_ns = 1000
    client = node.connect()
    client.ask("SET a 1")
    assert node.group.iterating_ns == 0
    node.group.time_iterations()
    client.ask("SET a 2")
    assert node.group.iterating_ns > 0


@pytest.mark.parametrize(("load_percent", "expected_ms"), [(0, 0), (50, 30), (100, 100)])
def test_a_chunk_is_charged_only_as_far_as_a_leader_is_loaded(load_percent: int, expected_ms: int) -> None:
    usage = Usage(4 * MILLISECOND, load_percent)
    assert period_ms(usage, IDLE) == period_ms(IDLE, usage) == expected_ms


@pytest.mark.parametrize("cpu_ms", [1, 10, 20])
def test_idle_leaders_cause_no_pause_at_any_cpu_speed(cpu_ms: int) -> None:
    usage = Usage(cpu_ms * MILLISECOND, 0)
    assert period_ms(usage, usage) == 0


def test_a_late_chunk_shortens_the_next_pause_by_at_most_part_of_a_tick() -> None:
    usage = Usage(20 * MILLISECOND, 50)
    assert [period_ms(usage, IDLE, late_ms=each) for each in (0, 4, 500)] == [50, 46, 45]
    assert period_ms(Usage(8 * MILLISECOND, 100), IDLE, late_ms=4) == 100


@pytest.mark.parametrize(
    ("wait_ms", "load_percent", "expected"), [(0, 0, 1), (3, 0, 2), (6, 0, 4), (500, 0, 8), (500, 1, 1)]
)
def test_chunks_grow_while_idle_leaders_mostly_wait(wait_ms: int, load_percent: int, expected: int) -> None:
    scale = 1
    for _ in range(10):
        source = Usage(scale * MILLISECOND, 0)
        target = Usage(scale * MILLISECOND, load_percent)
        scale = next_scale(scale, source, target, round_trip_ns=(2 * scale + wait_ms) * MILLISECOND)
    assert scale == expected


def test_a_large_chunk_shrinks_under_load_or_if_it_hardly_waits() -> None:
    loaded = Usage(MILLISECOND, 100)
    assert next_scale(8, loaded, IDLE, round_trip_ns=100 * MILLISECOND) == 4
    assert next_scale(8, Usage(90 * MILLISECOND, 0), IDLE, round_trip_ns=100 * MILLISECOND) == 4


def test_a_chunk_that_takes_over_a_second_shrinks() -> None:
    assert next_scale(8, IDLE, IDLE, round_trip_ns=1500 * MILLISECOND) == 4


def test_an_election_during_a_chunk_causes_no_long_pause() -> None:
    assert period_ms(Usage(MILLISECOND, 100), IDLE, round_trip_ms=5000) == 5000 + PAUSE_NS_MAX / 1e6
