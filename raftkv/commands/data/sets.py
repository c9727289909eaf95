"""Commands on sets, and the union, intersection and difference that sorted sets use too."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Any, Final

from raftkv.commands.data.hashes import (
    drawn_ranks,
    on_count,
    on_exists,
    on_get_many,
    on_random,
    on_remove,
    on_scan,
    remove_all,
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
    limited,
    limited_keys,
    limited_options,
    read_command,
    write_command,
)
from raftkv.commands.specs import RO_KEY
from raftkv.commands.table import CommandRefused, CommandSpec, KeySpec, integer_of
from raftkv.keyspace.bulk import set_elements
from raftkv.keyspace.collections import Set, Table, by_page
from raftkv.keyspace.keyspace import Keyspace
from raftkv.resp.replies import MADE_TOO_MUCH, SYNTAX_ERROR, Error, Reply, ReplySet

#: Elements that a write may look at to combine collections, and their size. All other commands wait for it.
_EXAMINED_MAX: Final = 1_000_000
_EXAMINED_BYTES_MAX: Final = 1 << 30
_TOO_MANY_EXAMINED: Final = Error(
    f"ERR a write combines at most {_EXAMINED_MAX} elements and 1 GB, nothing was done"
)


def on_sadd(keyspace: Keyspace, args: list[bytes]) -> Steps:
    names, added_count = args[2:], 0
    limited(len(names))
    members = Set(keyspace, args[1])
    for position in by_page(names):
        added_count += members.add(names[position])
        yield
    if added_count:
        members.save()
    return added_count


def on_many_sadds(keyspace: Keyspace, keys: Sequence[bytes], names: Sequence[bytes]) -> list[Reply]:
    return set_elements(Set, keyspace, keys, names, [True] * len(keys))


def on_smembers(keyspace: Keyspace, args: list[bytes]) -> Steps:
    return ReplySet((yield from Gathered(keyspace).add_pages(map(list, Set(keyspace, args[1]).pages()))))


def on_spop(keyspace: Keyspace, args: list[bytes]) -> Steps:
    if len(args) > 3:
        return SYNTAX_ERROR
    count = integer_of(args[2], NOT_POSITIVE, least=0) if len(args) == 3 else 1
    members = Set(keyspace, args[1])
    popped, draw = Gathered(keyspace), members.dice()
    if len(args) == 2:
        name = members.pop_at(draw(len(members))) if members else None
        if name is not None:
            members.save()
        return name
    if count and members:
        ranks = drawn_ranks(draw, len(members), limited(min(count, len(members))))
        drawn = yield from Gathered(keyspace).add_pages([rank] for rank in ranks)
        yield from popped.add_pages([members.at(rank)[0]] for rank in sorted(drawn))
        yield from remove_all(members, popped.items)
        members.save()
    return ReplySet(popped.items)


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


# -- combinations -------------------------------------------------------------------------------

#: Yields members of the result with their values in a source, and that source's position. A member comes once
#: for each source that contributes to its score. Empty pages only allow a pause.
Combination = Callable[[Sequence[Table[Any]]], Iterator[tuple[int, dict[bytes, Any]]]]


def union(sources: Sequence[Table[Any]]) -> Iterator[tuple[int, dict[bytes, Any]]]:
    for position in _smallest_first(sources):
        for page in sources[position].pages():
            yield position, page


def intersection(sources: Sequence[Table[Any]]) -> Iterator[tuple[int, dict[bytes, Any]]]:
    smallest, *others = _smallest_first(sources)
    for page in sources[smallest].pages():
        for name, value in page.items():
            found = [(smallest, {name: value})]
            for other in others:
                if (value := sources[other].get(name)) is None:
                    found = [(other, {})]
                    break
                found.append((other, {name: value}))
                yield other, {}
            yield from found


def difference(sources: Sequence[Table[Any]]) -> Iterator[tuple[int, dict[bytes, Any]]]:
    for page in sources[0].pages():
        for name, value in page.items():
            for other in sources[1:]:
                yield 0, {}
                if other.get(name) is not None:
                    break
            else:
                yield 0, {name: value}


def _smallest_first(sources: Sequence[Table[Any]]) -> list[int]:
    """Return the positions of the sources in the order in which Redis adds up their scores."""
    return sorted(range(len(sources)), key=lambda position: len(sources[position]))


def check_examined(combination: Combination, sources: Sequence[Table[Any]]) -> None:
    """Refuse a write that would look at too many elements."""
    if combination is not union:  # each element of one source is looked up in all others
        sources = [sources[0] if combination is difference else min(sources, key=len)] * len(sources)
    size_bytes = sum(source.size_bytes() for source in sources)
    if sum(map(len, sources)) > _EXAMINED_MAX or size_bytes > _EXAMINED_BYTES_MAX:
        raise CommandRefused(_TOO_MANY_EXAMINED)


def store(kind: type[Table[Any]], keyspace: Keyspace, key: bytes, elements: dict[bytes, Any]) -> Steps:
    """Replace a key by a new collection. Return the number of its elements."""
    target, names = kind(keyspace, key, is_new=True), list(elements)
    for position in by_page(names):
        target.set(names[position], elements[names[position]])
        yield
    yield from target.settle()
    if not keyspace.may_make(target.size_bytes()):
        return MADE_TOO_MUCH
    keyspace.make_way(key, target.size_bytes())
    if target:
        target.save()
    return len(target)


def _combine(
    combination: Combination, keyspace: Keyspace, keys: list[bytes]
) -> Generator[None, None, dict[bytes, bool]]:
    sources, is_write = [Set(keyspace, key) for key in limited_keys(keys)], keyspace.is_applying
    if is_write:
        check_examined(combination, sources)
    members: dict[bytes, bool] = {}
    held = Gathered(keyspace)
    for _, page in combination(sources):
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
    limit = read_limit(limited_options(args[end:]))
    return (yield from count_common([Set(keyspace, key) for key in limited_keys(args[2:end])], limit))


def read_limit(options: list[bytes]) -> int:
    """Parse the options of SINTERCARD or ZINTERCARD. 0 means no limit."""
    limit = 0
    for position in range(0, len(options), 2):
        if options[position].lower() != b"limit" or position + 1 == len(options):
            raise CommandRefused(SYNTAX_ERROR)
        limit = integer_of(options[position + 1], Error("ERR LIMIT can't be negative"), least=0)
    return limit


def count_common(sources: Sequence[Table[Any]], limit: int) -> Steps:
    count = 0
    for position, page in intersection(sources):
        if page and position == 0 and (count := count + 1) == limit:
            break
        yield
    return count


_read: Final = partial(read_command, "set")
_write: Final = partial(write_command, "set")
_SOURCES: Final = KeySpec(1, -1, 1, ("RO", "access"))
_STORED: Final = KeySpec(1, -1, 1, ("OW", "update"), ("RO", "access"))
COUNTED_SOURCES: Final = KeySpec(flags=("RO", "access"), count_at=1)

COMMANDS: tuple[CommandSpec, ...] = (
    _write("sadd", -3, on_sadd, "denyoom fast", INSERT_KEY, on_many_sadds),
    _write("srem", -3, partial(on_remove, Set), "fast", DELETE_KEY),
    _write("spop", -2, on_spop, "fast", POP_KEY),
    _write("smove", 4, on_smove, "fast", MOVE_KEYS),
    _write("sunionstore", -3, partial(on_store, union), "denyoom", _STORED),
    _write("sinterstore", -3, partial(on_store, intersection), "denyoom", _STORED),
    _write("sdiffstore", -3, partial(on_store, difference), "denyoom", _STORED),
    _read("sismember", 3, partial(on_exists, Set), "fast", RO_KEY),
    _read("smismember", -3, partial(on_get_many, Set), "fast"),
    _read("scard", 2, partial(on_count, Set), "fast", RO_KEY),
    _read("smembers", 2, on_smembers),
    _read("srandmember", -2, partial(on_random, Set, None)),
    _read("sscan", -3, partial(on_scan, Set)),
    _read("sunion", -2, partial(on_combine, union), "", _SOURCES),
    _read("sinter", -2, partial(on_combine, intersection), "", _SOURCES),
    _read("sdiff", -2, partial(on_combine, difference), "", _SOURCES),
    _read("sintercard", -3, on_sintercard, "movablekeys", COUNTED_SOURCES),
)
