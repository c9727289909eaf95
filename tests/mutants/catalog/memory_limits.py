"""Bugs in eviction, in accounting for the data size, and in the limits that the smallest node sets."""

from __future__ import annotations

from raftkv.server.core.executor.eviction import Eviction
from raftkv.server.core.executor.used_keys import UsedKeys
from raftkv.server.core.keyspace.sizes import DataSizes
from raftkv.server.smallest_node import SmallestNodeTracker
from tests.mutants.mutant import Mutant, replaced, returning, wrapped

_EVICTION = "unit/server/core/executor/test_eviction.py"
_MEMORY = "unit/server/core/config/test_memory.py"


MUTANTS = (
    Mutant(
        "rollback_restores_only_the_total_size",
        replaced(DataSizes, "restore", lambda sizes, total, _split: setattr(sizes, "total_bytes", total)),
        killed_by=f"{_EVICTION}::test_the_size_is_exact_whatever_is_done_and_undone",
    ),
    Mutant(
        "eviction_ignores_reads_at_followers",
        returning(UsedKeys, "on_report", None),
        killed_by=f"{_EVICTION}::test_a_cache_keeps_its_limit_and_its_hot_keys_across_a_failover",
        failure="AssertionError: a hot key is evicted",
    ),
    Mutant(
        "eviction_runs_only_in_the_background",
        returning(Eviction, "make_space", True),
        killed_by=f"{_EVICTION}::test_a_cache_keeps_its_limit_and_its_hot_keys_across_a_failover",
        failure="AssertionError: the data is too large",
    ),
    Mutant(
        "size_begins_at_zero_in_each_term",
        wrapped(DataSizes, "__init__", lambda real, sizes, _stored: real(sizes, {})),
        killed_by=f"{_EVICTION}::test_a_cache_keeps_its_limit_and_its_hot_keys_across_a_failover",
        failure="AssertionError: the size is wrong",
    ),
    Mutant(
        "limit_ignores_disconnected_nodes",
        wrapped(
            SmallestNodeTracker, "_nodes", lambda real, *args: [each for each in real(*args) if each.memory]
        ),
        killed_by=f"{_MEMORY}::test_the_limit_stays_low_while_the_small_node_is_away",
        failure=r"AssertionError: assert \{32\.0, 64\.0\} == ",
    ),
)
