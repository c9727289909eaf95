"""Handlers for blocking pops such as BLPOP. Each tries once; `clients.blocking_commands` waits."""

from dataclasses import dataclass
from math import ceil
from typing import Final

from raftkv.server.core.command_table import CommandSpec, KeySpec
from raftkv.server.core.commands.data.lists import on_lmove, on_lmpop
from raftkv.server.core.commands.data.sorted_sets import on_zmpop, read_score
from raftkv.server.core.commands.data.steps import (
    MOVE_KEYS,
    POP_KEY,
    is_first_of,
    read_multi_pop,
    write_command,
)
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.core.resp.integers import INT64_MAX
from raftkv.server.core.resp.replies import NULL_ARRAY, CommandError, Error, Reply
from raftkv.server.core.types.collections import Collection
from raftkv.server.core.types.lists import List
from raftkv.server.core.types.sorted_sets import SortedSet

_SIDES: Final = {b"blpop": b"left", b"brpop": b"right", b"bzpopmin": b"min", b"bzpopmax": b"max"}
_MOVES: Final = (b"blmove", b"brpoplpush")


@dataclass(slots=True)
class BlockingPop:
    """The parsed arguments of a blocking pop, such as BLPOP, BLMOVE or BZMPOP."""

    #: The command's name in lower case.
    name: bytes
    kind: type[Collection]
    #: The keys to pop from, and the arguments that follow them, excluding the timeout.
    keys: list[bytes]
    rest: list[bytes]
    #: How long the client may block. 0 means forever.
    timeout_ms: int

    @property
    def is_move(self) -> bool:
        return self.name in _MOVES

    def request(self, args: list[bytes], keys: list[bytes]) -> list[bytes]:
        """Return a copy of the blocking pop request `args` that pops only from `keys`."""
        if self.name in _SIDES or self.is_move:
            return [args[0], *keys, *self.rest, args[-1]]
        return [*args[:2], b"%d" % len(keys), *keys, *self.rest]


def read_pop(args: list[bytes]) -> BlockingPop:
    """Parse the arguments of a blocking pop, such as BLPOP. Raises CommandError if they are invalid."""
    name = args[0].lower()
    kind = SortedSet if name.startswith(b"bz") else List
    if name in _SIDES:
        return BlockingPop(name, kind, args[1:-1], [], _read_timeout(args[-1]))
    if name in _MOVES:
        for word in args[3:-1]:
            is_first_of(word, b"left", b"right")
        return BlockingPop(name, kind, args[1:2], args[2:-1], _read_timeout(args[-1]))
    keys, _, _ = read_multi_pop(args[1:], *((b"left", b"right") if kind is List else (b"min", b"max")))
    return BlockingPop(name, kind, keys, args[3 + len(keys) :], _read_timeout(args[1]))


def _read_timeout(text: bytes) -> int:
    timeout_ms = 1000 * read_score(text, Error("ERR timeout is not a float or out of range"))
    if timeout_ms >= float(INT64_MAX):  # which rounds up to 2^63
        raise CommandError(Error("ERR timeout is out of range"))
    if timeout_ms <= -1:
        raise CommandError(Error("ERR timeout is negative"))
    return ceil(timeout_ms)


def on_blocking_pop(keyspace: Keyspace, args: list[bytes]) -> Reply:
    """Try a blocking pop once, without waiting. Return null if none of its keys has an element."""
    pop = read_pop(args)
    if pop.is_move:
        return on_lmove(keyspace, args[:-1])
    handler = on_lmpop if pop.kind is List else on_zmpop
    if pop.name not in _SIDES:
        return handler(keyspace, args[1:])
    found = handler(keyspace, [pop.name, b"%d" % len(pop.keys), *pop.keys, _SIDES[pop.name]])
    if not isinstance(found, list):
        return NULL_ARRAY
    key, (element,) = found
    return [key, element] if pop.kind is List else [key, *element]


def _blocking(category: str, name: str, arity: int, flags: str, keys: KeySpec) -> CommandSpec:
    return write_command(
        f"{category} blocking",
        name,
        arity,
        on_blocking_pop,
        f"blocking {flags}",
        keys,
        traits=["keeps_open"],
        event=None,
    )


_LISTED: Final = KeySpec(1, -2, 1, POP_KEY.flags)
_COUNTED: Final = KeySpec(flags=POP_KEY.flags, count_at=2)

COMMANDS: tuple[CommandSpec, ...] = (
    _blocking("list", "blpop", -3, "", _LISTED),
    _blocking("list", "brpop", -3, "", _LISTED),
    _blocking("list", "blmove", 6, "denyoom", MOVE_KEYS),
    _blocking("list", "brpoplpush", 4, "denyoom", MOVE_KEYS),
    _blocking("list", "blmpop", -5, "movablekeys", _COUNTED),
    _blocking("sortedset", "bzpopmin", -3, "fast", _LISTED),
    _blocking("sortedset", "bzpopmax", -3, "fast", _LISTED),
    _blocking("sortedset", "bzmpop", -5, "movablekeys", _COUNTED),
)
