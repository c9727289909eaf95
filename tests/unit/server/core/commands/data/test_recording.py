"""Replays a recording of Redis, to check the reply and the effect of every data command without a server.

`tests.support.differential.recording` makes the recording, and explains its format.
"""

import re
from functools import partial
from pathlib import Path

import pytest

from raftkv.server.core.command_table import READ, WRITE, keys_of
from raftkv.server.core.commands.specs import docs_of
from raftkv.server.core.keyspace.layout import PAGE_TABLES
from tests.support.differential.real_redis import NOW_MS, TABLE, answer
from tests.support.differential.recorded_cases import CASES, LARGE_KEYS
from tests.support.differential.recording import (
    is_success,
    outcome_of,
    recorded,
    reply_text,
    requests_in,
    state_of,
    title_of,
)
from tests.support.keyspace.executor import Replica, check_rows
from tests.support.keyspace.memory_rows import MemoryRows
from tests.support.workloads.random_commands import use_tiny_pages

COLLECTION_GROUPS = ("hash", "list", "set", "sorted-set", "stream", "geo")

#: The commands that cannot be recorded: the reason, and the quick test in tests/unit/server that checks them.
NOT_RECORDED = {
    "json.*": ("the reference servers have no JSON module", "test_the_tables_have_every_json_command"),
    "bf.*": ("the reference servers have no Bloom module", "test_items_are_added_once"),
    "ft.*": ("the reference servers have no search module", "test_query_matches"),
    "once": ("only raftkv has it", "test_repeated_request_gets_the_first_reply_at_every_node"),
    "raft.feedinfo": ("only raftkv has it", "test_only_a_reader_of_a_feed_sees_its_options"),
    "raft.feedkeys": ("only raftkv has it", "test_the_changes_after_an_index_are_listed_in_pages"),
    "raft.watch": ("only raftkv has it", "test_a_listing_has_the_value_of_each_type"),
    "clusterscan": ("needs shards", "test_clusterscan_of_one_slot_is_routed_to_its_shard"),
    "s?publish": ("changes no data", "test_the_cluster_port_of_a_follower_forwards_messages"),
    "dump": ("the bytes depend on the encoding", "test_large_values_are_copied_in_transactions_and_scripts"),
    "memory.usage": ("sizes depend on the encoding", "test_memory_usage_is_the_size_of_the_rows"),
    "object.idletime": ("depends on the clock", "test_idle_time_is_since_the_last_use_on_this_node"),
    "object.freq": ("raftkv rejects it", "test_no_value_is_shared_and_no_access_counted"),
}


def test_every_data_command_has_a_recorded_success() -> None:
    """A collection command needs one on a key that has many elements, so that both layouts are tested."""
    specs = [spec for command in TABLE for spec in command.subcommands.values() or [command]]
    missing = {spec.name.decode() for spec in specs if spec.route in (READ, WRITE)}
    for _, args, _, outcome in (line for lines in recorded().values() for line in lines):
        spec = TABLE.resolve(args)
        is_too_small = docs_of(spec.name).group in COLLECTION_GROUPS and LARGE_KEYS.isdisjoint(
            keys_of(spec, args)
        )
        if is_success(args, outcome) and not is_too_small:
            missing.discard(spec.name.decode())
    unrecorded = {name for name in missing if not re.fullmatch("|".join(NOT_RECORDED), name)}
    assert unrecorded == set(), (
        "Add a template to tests/support/differential/recorded_cases.py, and run `make record-replies`."
        " If no reference server has the command, add it to NOT_RECORDED."
    )
    stale_exemptions = [
        each for each in NOT_RECORDED if not any(re.fullmatch(each, name) for name in missing)
    ]
    assert stale_exemptions == []


def test_commands_that_are_not_recorded_have_a_quick_test() -> None:
    sources = "".join(path.read_text() for path in Path(__file__).parents[3].rglob("test_*.py"))
    decorators = {
        name: marks for marks, name in re.findall(r"^((?:@.*\n)*)def (test_\w+)", sources, re.MULTILINE)
    }
    for _, name in NOT_RECORDED.values():
        assert name in decorators
        assert "slow" not in decorators[name], name


@pytest.mark.parametrize(
    ("name", "is_paged"),
    [
        pytest.param(name, is_paged, id=name.replace(" ", "-") + "-paged" * is_paged)
        for name, case in CASES.items()
        for is_paged in ([False, True] if case.has_both_layouts else [False])
    ],
)
def test_replies_and_effects_are_those_of_redis(
    name: str, is_paged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert title_of(name) in recorded(), "The case has changed. Run `make record-replies`."
    case = CASES[name]
    if is_paged:
        use_tiny_pages(monkeypatch)
    original = Replica(commands=TABLE)
    original.apply(*requests_in(case.data), time_ms=NOW_MS)
    before = state_of(partial(answer, original), case)
    if case.has_both_layouts:
        assert any(row_key[0] in PAGE_TABLES for row_key, _ in original.all_rows()) == is_paged

    differences = []
    for protocol, args, request, expected in recorded()[title_of(name)]:
        replica = original
        if TABLE.resolve(args).route is WRITE:
            rows = MemoryRows()
            rows.write(original.store.rows, (), original.store.applied)
            replica = Replica(rows, commands=TABLE)
        reply = reply_text(args, answer(replica, args, protocol=protocol))
        after = before if replica is original else state_of(partial(answer, replica), case, before, args)
        outcome = outcome_of(reply, before, after)
        if outcome != expected:
            changed = "".join(
                f"\n    {key}: {after[key]:.2000}" for key in after if after[key] != before.get(key)
            )
            differences.append(
                f"{request} (RESP{protocol})\n  redis:  {expected}\n  raftkv: {outcome}\n"
                f"  raftkv in full: {reply:.2000}{changed}"
            )
        elif after != before:
            check_rows(replica)
    if differences:
        pytest.fail("\n".join([*differences[:5], f"{len(differences)} requests differ from Redis."]))
