"""What the handlers of commands on collections share: reads in steps, the limits of replies, and arguments.

A read whose work the data decides is a generator. It opens all its keys, then yields after each element or
page:

    def on_hkeys(keyspace: Keyspace, args: list[bytes]) -> Steps:
        found = ReplyBuilder(keyspace)
        for page in Hash(keyspace, args[1]).pages():
            found.add(list(page))
            yield
        return found.items

Most of them end within their first step. A longer one continues on a view of the pages, while other commands
run. Writes are plain functions. One that stores the result of such a read runs it with `finish`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from inspect import isgeneratorfunction
from typing import Any, Final, TypeVar, cast

from raftkv.server.core.command_table import (
    BulkHandler,
    CommandSpec,
    Handler,
    KeySpec,
    Sliced,
    Trait,
    integer_of,
)
from raftkv.server.core.commands.specs import RO_ACCESS_KEY, command
from raftkv.server.core.keyspace.errors import WrongType
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.core.resp.replies import (
    HELD_ITEM_BYTES,
    REPLY_TOO_LONG,
    SYNTAX_ERROR,
    WRONG_TYPE,
    CommandError,
    Error,
    Reply,
)

Steps = Generator[None, None, Reply]
#: A read that needs only a few pages is a plain function.
ReadHandler = Callable[[Keyspace, list[bytes]], Steps | Reply | Sliced]
_Result = TypeVar("_Result")

#: `Keyspace.work` of one step, and of a yield.
WORK_PER_STEP: Final = 512 << 10
_YIELD_WORK: Final = 512
#: Memory of an item of a read's reply besides its bytes, and of an element with its score or position.
ITEM_BYTES: Final = 32
SORTED_ITEM_BYTES: Final = 256

NOT_POSITIVE: Final = Error("ERR value is out of range, must be positive")
NO_KEYS_COUNT: Final = Error("ERR numkeys should be greater than 0")


def in_steps(keyspace: Keyspace, key: bytes, steps: Steps) -> Reply | Sliced:
    """Return the reply of a read that ends within its first step, or the rest of its work."""
    work_end = keyspace.work + WORK_PER_STEP
    try:
        if keyspace.pauses_early:
            next(steps)
        else:
            _step(keyspace, steps)
    except StopIteration as end:
        reply: Reply = end.value
        return reply
    # A cached value counts as no work, but the read keeps it in memory even if the cache drops it.
    # Slow look-ups count as work too, so the memory may be overestimated.
    cached = keyspace.db_cache.get(key)
    held_bytes = max(keyspace.work - work_end, len(cached.value) if cached else 0)
    return Sliced(_read_on(keyspace, steps, keyspace.view_pages()), held_bytes=held_bytes, has_begun=True)


def _read_on(keyspace: Keyspace, steps: Steps, view: Callable[[bytes], bytes | None]) -> Steps:
    while True:
        keyspace.page_view = view
        try:
            _step(keyspace, steps)
        except StopIteration as end:
            reply: Reply = end.value
            return reply
        except CommandError as refused:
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


def read_pages(
    keyspace: Keyspace, key: bytes, pages: Iterable[list[Any]], reply_of: Callable[[list[Any]], Reply] = list
) -> Reply | Sliced:
    """Return `reply_of` the items of all pages, in steps if they are many."""

    def steps() -> Steps:
        return reply_of((yield from ReplyBuilder(keyspace).add_pages(pages)))

    return in_steps(keyspace, key, steps())


class ReplyBuilder:
    """Items that a command holds in memory, within the limit of a reply or of a write."""

    __slots__ = ("_is_write", "_item_bytes", "_keyspace", "items", "size_bytes")

    def __init__(self, keyspace: Keyspace, item_bytes: int = ITEM_BYTES) -> None:
        """`item_bytes` is the memory of an item besides its bytes, in a read."""
        self._keyspace = keyspace
        self._is_write = keyspace.is_writing
        self._item_bytes = HELD_ITEM_BYTES if self._is_write else item_bytes
        self.size_bytes = 0
        self.items: list[Any] = []

    def add(self, items: list[Any], extra_bytes: int = 0) -> None:
        """Append strings, numbers or nulls. Raises TooLarge, and CommandError at the limit of a reply."""
        try:
            size_bytes = sum(map(len, items))
        except TypeError:
            size_bytes = sum([len(item) for item in items if type(item) is bytes])
        self._keyspace.work += size_bytes
        self.size_bytes += size_bytes + self._item_bytes * len(items) + extra_bytes
        self._keyspace.rows.check_room(self.size_bytes)  # also limits reads in transactions and scripts
        if self.size_bytes > self._keyspace.reply_bytes_max and not self._is_write:
            raise CommandError(REPLY_TOO_LONG)
        self.items += items

    def add_pages(self, pages: Iterable[list[Any]]) -> Generator[None, None, list[Any]]:
        """Append the items of many pages. Return all items."""
        for page in pages:
            self.add(page)
            yield
        return self.items


class PartialReply:
    """Counts the size of a reply with a cursor. Items that do not fit are left to the next request.

    An error for size would stop the client permanently, because a retry meets the same data. An empty reply
    has room for anything, so each request makes progress.
    """

    __slots__ = ("_bytes_max", "_size_bytes")

    def __init__(self, keyspace: Keyspace, share: float = 0.25) -> None:
        """The reply may use this `share` of its limit. The rest is left to the transaction or script."""
        self._bytes_max = share * min(keyspace.reply_bytes_max, keyspace.rows.room_bytes)
        self._size_bytes = 0

    def has_room(self, size_bytes: int) -> bool:
        return not self._size_bytes or self._size_bytes + size_bytes <= self._bytes_max

    def add(self, items: list[bytes]) -> None:
        """Count these strings, even if they do not fit."""
        self._size_bytes += sum(map(len, items)) + HELD_ITEM_BYTES * len(items)

    def maybe_add(self, items: list[bytes], extra_bytes: int = 0) -> bool:
        """Count these strings and `extra_bytes` if they fit. Return False if they do not."""
        size_bytes = sum(map(len, items)) + HELD_ITEM_BYTES * len(items) + extra_bytes
        if fits := self.has_room(size_bytes):
            self._size_bytes += size_bytes
        return fits


# -- arguments that several types share ---------------------------------------------------------


def split_options(
    words: list[bytes], value_counts: Mapping[bytes, int]
) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield each option's name in lower case, and its values. Refuse unknown names and missing values."""
    first = 0
    while first < len(words):
        name = words[first].lower()
        if name not in value_counts or (end := first + 1 + value_counts[name]) > len(words):
            raise CommandError(SYNTAX_ERROR)
        yield name, words[first + 1 : end]
        first = end


def refusal(text: str) -> CommandError:
    return CommandError(Error(f"ERR {text}"))


def wrong_arity(args: list[bytes]) -> Error:
    return Error(f"ERR wrong number of arguments for '{args[0].lower().decode()}' command")


def is_first_of(word: bytes, first: bytes, second: bytes) -> bool:
    """True if an argument is the first of two words, False if it is the second. Refuse anything else."""
    if word.lower() not in (first, second):
        raise CommandError(SYNTAX_ERROR)
    return word.lower() == first


def ranks_of(first: int, last: int, count: int) -> tuple[int, int]:
    """Return [first, end) within `count` elements. `last` is included; negative ranks count from the end."""
    first = min(count, max(0, first + count if first < 0 else first))
    return first, max(first, min(count, last + 1 + count if last < 0 else last + 1))


def read_multi_pop(args: list[bytes], first: bytes, second: bytes) -> tuple[list[bytes], bool, int]:
    """Parse LMPOP or ZMPOP. Return the keys, True if the side is `first`, and the count."""
    end = 2 + integer_of(args[1], NO_KEYS_COUNT, least=1)
    if end >= len(args):
        raise CommandError(SYNTAX_ERROR)
    is_first = is_first_of(args[end], first, second)
    options = args[end + 1 :]
    count = 1
    if len(options) >= 2 and options[0].lower() == b"count":
        count = integer_of(options[1], Error("ERR count should be greater than 0"), least=1)
        options = options[2:]
    if options:
        raise CommandError(SYNTAX_ERROR)
    return args[2:end], is_first, count


# -- specs of the command table ------------------------------------------------------------------

INSERT_KEY: Final = KeySpec(1, 1, 1, ("RW", "insert"))
DELETE_KEY: Final = KeySpec(1, 1, 1, ("RW", "delete"))
POP_KEY: Final = KeySpec(1, 1, 1, ("RW", "access", "delete"))
MOVE_KEYS: Final = KeySpec(1, 2, 1, ("RW", "access", "delete"), ("RW", "insert"))
MULTI_POP_KEYS: Final = KeySpec(flags=("RW", "access", "delete"), count_at=1)


def storing_keys(store_from: int) -> KeySpec:
    """Return the keys of a command that reads one key, and may have the option STORE."""
    return KeySpec(1, 1, 1, ("RO", "access"), ("OW", "update"), store_from=store_from)


def read_command(
    category: str,
    name: str,
    arity: int,
    handler: ReadHandler,
    flags: str = "",
    keys: KeySpec = RO_ACCESS_KEY,
    *,
    traits: Iterable[Trait] = (),
) -> CommandSpec:
    """Return the spec of a command that reads collections."""
    if isgeneratorfunction(handler):
        handler = partial(start_steps, handler)
    return command(
        name, arity, cast(Handler, handler), f"readonly {flags}", category, keys=keys, traits=traits
    )


def start_steps(
    handler: Callable[[Keyspace, list[bytes]], Steps], keyspace: Keyspace, args: list[bytes]
) -> Reply | Sliced:
    """Run a handler that is a generator; see `in_steps`."""
    return in_steps(keyspace, args[1], handler(keyspace, args))


def write_command(
    category: str,
    name: str,
    arity: int,
    handler: Handler,
    flags: str,
    keys: KeySpec,
    bulk_handler: BulkHandler | None = None,
    *,
    event: bytes | None,
    traits: Iterable[Trait] = (),
) -> CommandSpec:
    """Return the spec of a command that changes collections."""
    return command(
        name,
        arity,
        handler,
        f"write {flags}",
        category,
        keys=keys,
        bulk_handler=bulk_handler,
        event=event,
        traits=traits,
    )


def with_read_form(write: CommandSpec, read: CommandSpec) -> tuple[CommandSpec, CommandSpec]:
    """Return the specs of two commands such as SORT and SORT_RO. Without STORE, the first runs as a read.

    The read form keeps the keys and ACL categories of the write. Rights are cached by command name: with
    those of SORT_RO, a permitted SORT would also permit SORT with STORE.
    """
    form = replace(write, flags=read.flags, handler=read.handler, traits=read.traits)
    return replace(write, read_form=form), read
