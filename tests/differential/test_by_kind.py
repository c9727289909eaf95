"""Compares one aspect of all commands or parameters with Redis 7.2: keys, pauses, waiting, counters."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from hashlib import sha1
from random import Random

import pytest

from raftkv.commands import build_table
from raftkv.commands.table import LOCAL
from raftkv.config.sources import SETTINGS
from tests.commands.data.random_commands import TEMPLATES, RandomCommands, use_tiny_pages
from tests.differential.table_differences import NEW_COMMANDS
from tests.differential.twins import Request, Twins
from tests.driven.cluster import three_nodes
from tests.integration.programs import running_redis
from tests.integration.waiting import wait_until
from tests.wire import Wire, error_prefix

pytestmark = pytest.mark.needs_tool("redis-server")

Connect = Callable[[], Twins]

#: The commands and subcommands that both servers have.
SPECS = [
    spec
    for row in build_table()
    for spec in row.subcommands.values() or (row,)
    if spec.name.decode() not in NEW_COMMANDS
]
CALL = [b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0"]


@pytest.fixture
def connect(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Connect]:
    """Opens connections to a new follower and a new redis-server."""
    with running_redis(tmp_path_factory.mktemp("redis")) as port, ExitStack() as stack:
        with Wire(port) as wire:
            if b"redis_version:7.0" in wire.call("INFO", "server"):
                pytest.skip("needs Redis 7.2")
        follower = three_nodes()[2]

        def open_twins() -> Twins:
            twins = Twins(follower, port)
            stack.enter_context(twins.theirs)
            return twins

        yield open_twins


def shortest_request(name: bytes, arity: int) -> list[bytes]:
    words = name.split(b"|")
    return words + [b"1"] * (abs(arity) - len(words))


# -- COMMAND ------------------------------------------------------------------------------------


def test_command_list_has_the_names_of_redis(connect: Connect) -> None:
    twins = connect()
    filters = ["PATTERN *", "PATTERN c*|s*", *(f"ACLCAT {name.decode()}" for name in twins.ask("ACL CAT")[1])]
    for request in ("COMMAND LIST", *(f"COMMAND LIST FILTERBY {each}" for each in filters)):
        ours, theirs = twins.ask(request)
        assert sorted(name for name in ours if name.decode() not in NEW_COMMANDS) == sorted(theirs), request


def test_getkeys_finds_the_keys_that_redis_finds(connect: Connect) -> None:
    """With any number of keys, also with none, or with more than there are arguments."""
    twins = connect()
    requests: list[Request] = []
    for spec in SPECS:
        request = shortest_request(spec.name, spec.arity)
        requests.append([b"COMMAND", b"GETKEYS", *request, *[b"last"] * (spec.arity < 0)])
        for count in (b"0", b"1", b"2", b"9", b"-1", b"x") if spec.keys.count_at else ():
            request[spec.keys.count_at] = count
            requests += [[b"COMMAND", word, *request, b"last"] for word in (b"GETKEYS", b"GETKEYSANDFLAGS")]
    assert twins.differences(requests) == []
    assert twins.agree([b"COMMAND", b"GETKEYS", b"EVAL", b"return 7", b"0"]) == []
