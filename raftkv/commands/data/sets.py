"""Commands on sets."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from raftkv.commands.data.combinations import (
    Combination,
    count_common,
    difference,
    intersection,
    open_sources,
    read_limit,
    store,
    union,
)
from raftkv.commands.data.hashes import (
    drawn_ranks,
    on_count,
    on_exists,
    on_get_many,
    on_random,
    on_remove,
    on_scan,
)
from raftkv.commands.data.steps import (
    DELETE_KEY,
    INSERT_KEY,
    MOVE_KEYS,
    NO_KEYS_COUNT,
    NOT_POSITIVE,
    POP_KEY,
    Gathered,
    Steps,
    drawn_elements,
    limited,
    read_command,
    write_command,
)
from raftkv.commands.specs import RO_KEY
from raftkv.commands.table import CommandSpec, KeySpec, integer_of
from raftkv.keyspace.bulk import pop_members, set_elements
from raftkv.keyspace.collections import Set
from raftkv.keyspace.keyspace import Keyspace
from raftkv.resp.replies import SYNTAX_ERROR, Error, Reply, ReplySet


def on_sadd(keyspace: Keyspace, args: list[bytes]) -> Steps:
    count, members = limited(len(args) - 2), Set(keyspace, args[1])
    before = members.tree.count
    yield from members.put_all(args[2:], [True] * count)
    if added_count := members.tree.count - before:
        members.save()
    return added_count


def on_many_sadds(keyspace: Keyspace, keys: Sequence[bytes], names: Sequence[bytes]) -> list[Reply]:
    return set_elements(Set, keyspace, keys, names, [True] * len(keys))


def on_smembers(keyspace: Keyspace, args: list[bytes]) -> Steps:
    return ReplySet((yield from Gathered(keyspace).add_pages(map(list, Set(keyspace, args[1]).pages()))))


def on_spop(keyspace: Keyspace, args: list[bytes]) -> Steps:
    if len(args) > 3:
        return SYNTAX_ERROR
    if len(args) == 2:
        name: Reply = pop_members(keyspace, args[1:])[0]
        return name
    count, members = integer_of(args[2], NOT_POSITIVE, least=0), Set(keyspace, args[1])
    if not (count and members):
        return ReplySet([])
    count = limited(min(count, len(members)))
    popped: list[Any] = []
    if members.suits_patch(count):
        yield from members.pop_each_at((yield from members.draw_distinct(count)), popped)
        Gathered(keyspace).add(popped)  # checks their size
    else:
        ranks = drawn_ranks(members.dice(), len(members), count)
        drawn = yield from Gathered(keyspace).add_pages(iter(lambda: list(islice(ranks, 16)), []))
        popped = yield from Gathered(keyspace).add_pages(members.pop_all_at(sorted(drawn)))
    members.save()
    return ReplySet(popped)


def on_smove(keyspace: Keyspace, args: list[bytes]) -> Reply:
    source = Set(keyspace, args[1])
    if not source:
        return 0
    if args[1] == args[2]:
        return int(source.get(args[3]) is not None)
    target = Set(keyspace, args[2])
    if source.remove(args[3]) is None:
        return 0
    source.save()
    if target.add(args[3]):
        target.save()
    return 1


def _combine(
    combination: Combination, keyspace: Keyspace, keys: list[bytes]
) -> Generator[None, None, dict[bytes, bool]]:
    is_write = keyspace.is_applying
    sources = yield from open_sources(keyspace, keys, Set)
    members: dict[bytes, bool] = {}
    held = Gathered(keyspace)
    for _, page in combination(keyspace, sources):
        if page:
            held.add([name for name in page if name not in members])
            members |= page
            if is_write:
                limited(len(members))
        yield
    return members


def on_combine(combination: Combination, keyspace: Keyspace, args: list[bytes]) -> Steps:
    """redis SUNION, SINTER, SDIFF"""
    return ReplySet(list((yield from _combine(combination, keyspace, args[1:]))))


def on_store(combination: Combination, keyspace: Keyspace, args: list[bytes]) -> Steps:
    """redis SUNIONSTORE, SINTERSTORE, SDIFFSTORE"""
    members = yield from _combine(combination, keyspace, args[2:])
    return (yield from store(Set, keyspace, args[1], members))


def on_sintercard(keyspace: Keyspace, args: list[bytes]) -> Steps:
    end = 2 + integer_of(args[1], NO_KEYS_COUNT, least=1)
    if end > len(args):
        return Error("ERR Number of keys can't be greater than number of args")
    limit = read_limit(args[end:])
    sources = yield from open_sources(keyspace, args[2:end], Set)
    return (yield from count_common(keyspace, sources, limit))


_read: Final = partial(read_command, "set")
_write: Final = partial(write_command, "set")
_SOURCES: Final = KeySpec(1, -1, 1, ("RO", "access"))
_STORED: Final = KeySpec(1, -1, 1, ("OW", "update"), ("RO", "access"))
COUNTED_SOURCES: Final = KeySpec(flags=("RO", "access"), count_at=1)

COMMANDS: tuple[CommandSpec, ...] = (
    _write("sadd", -3, on_sadd, "denyoom fast", INSERT_KEY, on_many_sadds),
    _write("srem", -3, partial(on_remove, Set), "fast", DELETE_KEY),
    _write("spop", -2, on_spop, "fast", POP_KEY, pop_members),
    _write("smove", 4, on_smove, "fast", MOVE_KEYS),
    _write("sunionstore", -3, partial(on_store, union), "denyoom", _STORED),
    _write("sinterstore", -3, partial(on_store, intersection), "denyoom", _STORED),
    _write("sdiffstore", -3, partial(on_store, difference), "denyoom", _STORED),
    _read("sismember", 3, partial(on_exists, Set), "fast", RO_KEY),
    _read("smismember", -3, partial(on_get_many, Set), "fast"),
    _read("scard", 2, partial(on_count, Set), "fast", RO_KEY),
    _read("smembers", 2, on_smembers),
    _read("srandmember", -2, partial(on_random, Set, None), elements_of=drawn_elements),
    _read("sscan", -3, partial(on_scan, Set)),
    _read("sunion", -2, partial(on_combine, union), "", _SOURCES),
    _read("sinter", -2, partial(on_combine, intersection), "", _SOURCES),
    _read("sdiff", -2, partial(on_combine, difference), "", _SOURCES),
    _read("sintercard", -3, on_sintercard, "movablekeys", COUNTED_SOURCES),
)
