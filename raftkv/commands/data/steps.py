"""Runs commands on collections in steps, so that none of them blocks the event loop.

Their handlers are generators. They open all their keys, then yield after each element or page:

    def on_hmget(keyspace: Keyspace, args: list[bytes]) -> Steps:
        fields, found = Hash(keyspace, args[1]), Gathered(keyspace)
        for name in args[2:]:
            found.add([fields.get(name)])
            yield
        return found.items

Most commands end within their first step. A longer read continues on a view of the pages, while other
commands run. A longer write continues before any other command, while the node sends its heartbeats.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from inspect import isgeneratorfunction
from typing import Any, Final, cast

from raftkv.commands.specs import NEVER, RO_ACCESS_KEY, row
from raftkv.commands.table import (
    COLLECTION_OPTIONS_MAX,
    BulkHandler,
    CommandRefused,
    CommandSpec,
    Handler,
    KeySpec,
    Sliced,
    integer_of,
)
from raftkv.keyspace.errors import TooLarge, Unfinished, WrongType
from raftkv.keyspace.keyspace import Keyspace
from raftkv.keyspace.levels import CHANGED_BYTES_MAX, ELEMENTS_MAX, READ_BYTES_MAX
from raftkv.resp.integers import parse_integer
from raftkv.resp.replies import REPLY_BYTES_MAX, REPLY_TOO_LONG, SYNTAX_ERROR, WRONG_TYPE, Error, Reply

Steps = Generator[None, None, Reply]
#: A handler that only reads a few pages need not be a generator.
StepHandler = Callable[[Keyspace, list[bytes]], Steps | Reply]

#: `Keyspace.work` of one step, and of a yield.
WORK_PER_STEP: Final = 512 << 10
_YIELD_WORK: Final = 512
#: Each yield of a write counts this much towards its transaction's limit. That bounds every loop over
#: elements or pages. Adding or removing a yield needs a new level.
_YIELD_CHARGE: Final = 256
#: `count_examined` counts this towards READ_BYTES_MAX, which allows a million elements.
_EXAMINED_BYTES: Final = 512
#: Memory of an item besides its bytes.
ITEM_BYTES: Final = 32
#: Memory of an element with its score or position, besides its bytes.
_HELD_BYTES: Final = 256
#: Collections that one write opens.
_KEYS_MAX: Final = 4096

NOT_POSITIVE: Final = Error("ERR value is out of range, must be positive")
NO_KEYS_COUNT: Final = Error("ERR numkeys should be greater than 0")


def write_in_steps(
    handler: Callable[[Keyspace, list[bytes]], Steps], keyspace: Keyspace, args: list[bytes]
) -> Reply:
    """Begin or continue a write. Raises Unfinished after each step except the last."""
    steps, keyspace.read_bytes_left = keyspace.unfinished or (handler(keyspace, args), READ_BYTES_MAX)
    keyspace.unfinished, left_bytes = None, keyspace.read_bytes_left
    work_end, yields_count = keyspace.work + WORK_PER_STEP, 0
    try:
        while keyspace.work + _YIELD_WORK * yields_count < work_end:
            next(steps)
            yields_count += 1
        keyspace.unfinished = steps, keyspace.read_bytes_left
    except StopIteration as end:
        reply: Reply = end.value
        return reply
    finally:
        keyspace.examined_bytes += left_bytes - keyspace.read_bytes_left
        keyspace.read_bytes_left = sys.maxsize
        if yields_count:
            keyspace.charge(_YIELD_CHARGE * yields_count)
    raise Unfinished


def _read_in_steps(
    handler: Callable[[Keyspace, list[bytes]], Steps], keyspace: Keyspace, args: list[bytes]
) -> Reply | Sliced:
    steps, work_end = handler(keyspace, args), keyspace.work + WORK_PER_STEP
    try:
        _step(keyspace, steps)
    except StopIteration as end:
        reply: Reply = end.value
        return reply
    # A cached value counts as no work, but the read keeps it in memory even if the cache drops it.
    # Slow look-ups count as work too, so the memory may be overestimated.
    cached = keyspace.cache.get(args[1])
    held_bytes = max(keyspace.work - work_end, len(cached.value) if cached else 0)
    return Sliced(_read_on(keyspace, steps, keyspace.rows.view()), held_bytes=held_bytes)


def _read_on(keyspace: Keyspace, steps: Steps, view: Callable[[bytes], bytes | None]) -> Steps:
    while True:
        keyspace.page_view = view
        try:
            _step(keyspace, steps)
        except StopIteration as end:
            reply: Reply = end.value
            return reply
        except CommandRefused as refused:
            return refused.reply
        except WrongType:
            return WRONG_TYPE
        finally:
            keyspace.page_view = None
        yield


def _step(keyspace: Keyspace, steps: Steps) -> None:
    """Do one step of a read. Raises StopIteration with the reply at the end."""
    work_end = keyspace.work + WORK_PER_STEP
    while keyspace.work < work_end:
        next(steps)
        work_end -= _YIELD_WORK


class Gathered:
    """Items that a command holds in memory, within the limits of a reply or of a write."""

    __slots__ = ("_is_write", "_keyspace", "_size_bytes", "items")

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace, self._is_write = keyspace, keyspace.is_applying
        self._size_bytes = 0
        self.items: list[Any] = []

    def add(self, items: list[Any], extra_bytes: int = 0) -> None:
        """Append strings, numbers or nulls. Raises TooLarge in a write, CommandRefused in a read."""
        try:
            size_bytes = sum(map(len, items))
        except TypeError:
            size_bytes = sum([len(item) for item in items if type(item) is bytes])
        self._keyspace.work += size_bytes
        self._size_bytes += size_bytes + ITEM_BYTES * len(items) + extra_bytes
        if self._is_write and self._size_bytes > CHANGED_BYTES_MAX:
            raise TooLarge
        if self._size_bytes > REPLY_BYTES_MAX:
            raise CommandRefused(REPLY_TOO_LONG)
        self.items += items

    def add_pages(self, pages: Iterable[list[Any]]) -> Generator[None, None, list[Any]]:
        """Append the items of many pages. Return all items."""
        for page in pages:
            self.add(page)
            yield
        return self.items


def count_examined(keyspace: Keyspace, size_bytes: int = 0) -> None:
    """Count an element that costs more time than reading its page does. Raises TooLarge in a write."""
    spend(keyspace, _EXAMINED_BYTES + size_bytes)


def spend(keyspace: Keyspace, size_bytes: int) -> None:
    """Count work that takes as long as reading `size_bytes` of pages. Raises TooLarge in a write."""
    keyspace.work += size_bytes
    keyspace.read_bytes_left -= size_bytes
    if keyspace.read_bytes_left < 0:
        raise TooLarge


def limited(count: int) -> int:
    """Return `count`. Raises TooLarge above ELEMENTS_MAX."""
    if count > ELEMENTS_MAX:
        raise TooLarge
    return count


def check_held_count(keyspace: Keyspace, count: int, refusal_of_write: Error) -> None:
    """Refuse to hold `count` elements with their scores or positions, if they take too much memory."""
    if keyspace.is_applying and count > ELEMENTS_MAX:
        raise CommandRefused(refusal_of_write)
    if count * _HELD_BYTES > REPLY_BYTES_MAX:
        raise CommandRefused(REPLY_TOO_LONG)


def limited_keys(keys: list[bytes]) -> list[bytes]:
    if len(keys) > _KEYS_MAX:
        raise CommandRefused(Error(f"ERR a write to collections takes at most {_KEYS_MAX} keys"))
    return keys


# -- arguments that several types share ---------------------------------------------------------


def limited_options(options: list[bytes]) -> list[bytes]:
    """Return the options of a write. Refuse thousands of them, because every replica parses them."""
    if len(options) > COLLECTION_OPTIONS_MAX:
        raise CommandRefused(SYNTAX_ERROR)
    return options


def split_options(
    words: list[bytes], value_counts: Mapping[bytes, int]
) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield each option's name in lower case, and its values. Refuse unknown names and missing values."""
    first = 0
    while first < len(words):
        name = words[first].lower()
        if name not in value_counts or (end := first + 1 + value_counts[name]) > len(words):
            raise CommandRefused(SYNTAX_ERROR)
        yield name, words[first + 1 : end]
        first = end


def refusal(text: str) -> CommandRefused:
    return CommandRefused(Error(f"ERR {text}"))


def wrong_arity(args: list[bytes]) -> Error:
    return Error(f"ERR wrong number of arguments for '{args[0].lower().decode()}' command")


def is_first_of(word: bytes, first: bytes, second: bytes) -> bool:
    """True if an argument is the first of two words, False if it is the second. Refuse anything else."""
    if word.lower() not in (first, second):
        raise CommandRefused(SYNTAX_ERROR)
    return word.lower() == first


def ranks_of(first: int, last: int, count: int) -> tuple[int, int]:
    """Return [first, end) within `count` elements. `last` is included; negative ranks count from the end."""
    first = min(count, max(0, first + count if first < 0 else first))
    return first, max(first, min(count, last + 1 + count if last < 0 else last + 1))


def read_multi_pop(args: list[bytes], first: bytes, second: bytes) -> tuple[list[bytes], bool, int]:
    """Parse LMPOP or ZMPOP. Return the keys, True if the side is `first`, and the count."""
    end = 2 + integer_of(args[1], NO_KEYS_COUNT, least=1)
    if end >= len(args):
        raise CommandRefused(SYNTAX_ERROR)
    is_first, options, count = is_first_of(args[end], first, second), args[end + 1 :], 1
    if len(options) >= 2 and options[0].lower() == b"count":
        count, options = (
            integer_of(options[1], Error("ERR count should be greater than 0"), least=1),
            options[2:],
        )
    if options:
        raise CommandRefused(SYNTAX_ERROR)
    return limited_keys(args[2:end]), is_first, count


# -- rows of the command table ------------------------------------------------------------------

INSERT_KEY: Final = KeySpec(1, 1, 1, ("RW", "insert"))
DELETE_KEY: Final = KeySpec(1, 1, 1, ("RW", "delete"))
POP_KEY: Final = KeySpec(1, 1, 1, ("RW", "access", "delete"))
MOVE_KEYS: Final = KeySpec(1, 2, 1, ("RW", "access", "delete"), ("RW", "insert"))
MULTI_POP_KEYS: Final = KeySpec(flags=("RW", "access", "delete"), count_at=1)


def storing_keys(store_from: int) -> KeySpec:
    """Return the keys of a command that reads one key, and may have the option STORE."""
    return KeySpec(1, 1, 1, ("RO", "access"), ("OW", "update"), store_from=store_from)


def all_elements(_args: list[bytes]) -> int:
    return sys.maxsize


def drawn_elements(args: list[bytes]) -> int:
    """Return the count of a request such as SRANDMEMBER."""
    return (parse_integer(args[2]) if len(args) > 2 else None) or 1


def _one_element(_args: list[bytes]) -> int:
    return 1


def ranked_elements(args: list[bytes]) -> int:
    """Return the length of the range of a request such as LRANGE, if its ranks alone tell it."""
    first, last = parse_integer(args[2]), parse_integer(args[3])
    is_by_rank = [word.lower() for word in args[4:]] in ([], [b"withscores"])
    if first is None or last is None or (first < 0) != (last < 0) or not is_by_rank:
        return sys.maxsize
    return max(1, last + 1 - first)


def _counted_elements(args: list[bytes]) -> int:
    """Return the count at the end of a request, or 1 if there is none."""
    return 1 if len(args) == 2 else max(1, parse_integer(args[-1]) or 1)


def read_command(
    category: str,
    name: str,
    arity: int,
    handler: StepHandler,
    flags: str = "",
    keys: KeySpec = RO_ACCESS_KEY,
    *,
    elements_of: Callable[[list[bytes]], int] | None = None,
) -> CommandSpec:
    """Return the row of a command that reads collections."""
    spec = row(name, arity, _wrapped(_read_in_steps, handler), f"readonly {flags}", category, keys=keys)
    return replace(
        spec,
        elements_of=elements_of or (len if "fast" in flags else all_elements),
        shares_replies=spec.has_one_key and spec.is_slow and elements_of is not drawn_elements,
    )


def write_command(
    category: str,
    name: str,
    arity: int,
    handler: StepHandler,
    flags: str,
    keys: KeySpec,
    bulk_handler: BulkHandler | None = None,
) -> CommandSpec:
    """Return the row of a command that changes collections. Its key flags tell if it pops or stores them."""
    elements_of = {POP_KEY.flags: _counted_elements, ("OW", "update"): all_elements}.get(keys.flags)
    if keys is MOVE_KEYS:
        elements_of = _one_element
    elif keys.store_from:
        elements_of = all_elements
    spec = row(
        name,
        arity,
        _wrapped(write_in_steps, handler),
        f"write {flags}",
        category,
        keys=keys,
    )
    return replace(
        spec, bulk_handler=bulk_handler, elements_of=elements_of, value_args_min=2 if elements_of else NEVER
    )


def with_read_form(write: CommandSpec, read: CommandSpec) -> tuple[CommandSpec, CommandSpec]:
    """Return the rows of two commands such as SORT and SORT_RO. Without STORE, the first runs as a read.

    The read form keeps the keys and ACL categories of the write. Rights are cached by command name: with
    those of SORT_RO, a permitted SORT would also permit SORT with STORE.
    """
    form = replace(write, flags=read.flags, handler=read.handler, shares_replies=read.shares_replies)
    return replace(write, read_form=form), read


def _wrapped(in_steps: Callable[..., Reply | Sliced], handler: StepHandler) -> Handler:
    return partial(in_steps, handler) if isgeneratorfunction(handler) else cast(Handler, handler)
