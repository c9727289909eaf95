"""Commands on strings, such as GET and SET, and on strings that are numbers, such as INCR.

Handlers check everything before they change anything. An expiry relative to now is added to the time of the
log entry, so all replicas store the same one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from operator import length_hint
from typing import Final

from raftkv.commands.data.expiry import ExpiryUnit, on_persist, read_expiry
from raftkv.commands.data.long_double import ZERO, add, cost_of_adding, format_long_double, parse_long_double
from raftkv.commands.data.steps import wrong_arity
from raftkv.commands.specs import NEVER, RO_ACCESS_KEY, RO_KEY, RW_ACCESS_UPDATE_KEY, RW_UPDATE_KEY, row
from raftkv.commands.table import (
    CommandRefused,
    CommandSpec,
    Handler,
    KeySpec,
    Sliced,
    in_slices,
    integer_of,
)
from raftkv.keyspace.errors import StringTooLong, WrongType
from raftkv.keyspace.keyspace import KEEP_EXPIRY, Keyspace
from raftkv.keyspace.levels import STRING_BYTES_MAX
from raftkv.keyspace.pieces import WHOLE_BYTES_MAX, StringValue
from raftkv.keyspace.rows import LONG_STRING, STRING
from raftkv.resp.integers import INT64_MAX, INT64_MIN, parse_integer
from raftkv.resp.replies import (
    MADE_TOO_MUCH,
    NOT_A_FLOAT,
    NOT_AN_INTEGER,
    OK,
    OVERFLOW,
    STRING_TOO_LONG,
    SYNTAX_ERROR,
    Error,
    Reply,
)

#: Beyond this size of its values, MGET is a long read. Cached values are found at once, but copied later.
_MGET_BYTES_AT_ONCE_MAX: Final = 4 << 20
_MSET_ARITY: Final = Error("ERR wrong number of arguments for 'mset' command")
_MSETNX_ARITY: Final = Error("ERR wrong number of arguments for 'msetnx' command")


def on_get(keyspace: Keyspace, args: list[bytes]) -> Reply:
    return keyspace.get_string(args[1])


def on_many_gets(keyspace: Keyspace, keys: Sequence[bytes]) -> list[Reply]:
    """redis GET, for many requests."""
    return keyspace.get_strings(keys)  # type: ignore[return-value]  # a new list, safe to widen


def on_mget(keyspace: Keyspace, args: list[bytes]) -> Reply | Sliced:
    """redis MGET. Keys of other types give null."""
    records = keyspace.find_few(args[1:], touches=True)
    if records is not None and LONG_STRING not in [record.kind for record in records if record]:
        values = [record.value if record and record.kind == STRING else None for record in records]
        if sum(map(length_hint, values)) <= _MGET_BYTES_AT_ONCE_MAX:
            return values
    found = keyspace.find_many(args[1:])
    return in_slices(found, lambda some: [value if kind == STRING else None for value, kind, _ in some])


def on_many_sets(keyspace: Keyspace, keys: Sequence[bytes], values: Sequence[bytes]) -> list[Reply]:
    """redis SET without options, for many requests."""
    return [OK] * keyspace.set_strings(keys, values)


def on_set(keyspace: Keyspace, args: list[bytes]) -> Reply:
    if len(args) == 3:
        keyspace.set_string(args[1], args[2])
        return OK
    options = _read_options(args, first=3, conflicts=_SET_CONFLICTS, compares=True)
    key, words = args[1], options.words
    expires_ms = KEEP_EXPIRY if b"keepttl" in words else 0
    if options.unit is not None:
        expires_ms = read_expiry(options.number, options.unit, now_ms=keyspace.now_ms, command="set")
    if not words:
        keyspace.set_string(key, args[2], expires_ms)
        return OK
    # As in Redis, GET checks the type first, whatever the other options are.
    before = _returned_string(keyspace, key) if b"get" in words else None
    exists = keyspace.find(key) is not None
    if (b"nx" in words and exists) or (b"xx" in words and not exists):
        return before
    compared = options.compared
    if compared is not None and (keyspace.get_string(key, len(compared)) == compared) != (b"ifeq" in words):
        return before
    keyspace.set_string(key, args[2], expires_ms)
    return before if b"get" in words else OK


def _returned_string(keyspace: Keyspace, key: bytes) -> bytes | None:
    """Return a string for the reply of a write that may leave it in place.

    It counts as work, so that long replies are sent before more are made. The estimate at submission misses a
    value that an earlier write creates, as RESTORE does from a short payload.
    """
    value = keyspace.get_string(key)
    keyspace.work += len(value or b"")
    return value


@dataclass(slots=True)
class _Options:
    #: Options other than an expiry, in lower case.
    words: set[bytes]
    #: Unit of the expiry. None if no expiry was given.
    unit: ExpiryUnit | None = None
    #: The expiry as the client wrote it. Redis checks it after the other options.
    number: bytes = b""
    #: The value of IFEQ or IFNE.
    compared: bytes | None = None


def _read_options(
    args: list[bytes], *, first: int, conflicts: Mapping[bytes, bytes], compares: bool = False
) -> _Options:
    """Read the options from `first` on. `conflicts` maps each valid word to the one that it excludes."""
    options = _Options(set())
    words = options.words
    position = first
    while position < len(args):
        word = args[position].lower()
        position += 1
        unit = _EXPIRY_WORDS.get(word)
        if word in _COMPARISONS and compares and position < len(args):
            words.add(word)
            options.compared = args[position]
            position += 1
        elif unit is None:
            conflict = conflicts.get(word)
            if conflict is None or conflict in words or (word in _LASTING_WORDS and options.unit is not None):
                raise CommandRefused(SYNTAX_ERROR)
            words.add(word)
        elif (
            position == len(args) or options.unit not in (None, unit) or not _LASTING_WORDS.isdisjoint(words)
        ):
            raise CommandRefused(SYNTAX_ERROR)
        else:
            options.unit, options.number = unit, args[position]
            position += 1
    if options.compared is not None and len(words & {b"nx", b"xx", *_COMPARISONS}) > 1:
        raise CommandRefused(SYNTAX_ERROR)
    return options


_EXPIRY_WORDS: Final = {
    b"ex": ExpiryUnit.SECONDS,
    b"px": ExpiryUnit.MILLISECONDS,
    b"exat": ExpiryUnit.SECONDS_AT,
    b"pxat": ExpiryUnit.MILLISECONDS_AT,
}
#: Options that cannot be combined with an expiry.
_LASTING_WORDS: Final = frozenset({b"keepttl", b"persist"})
_COMPARISONS: Final = frozenset({b"ifeq", b"ifne"})
_SET_CONFLICTS: Final = {b"nx": b"xx", b"xx": b"nx", b"get": b"", b"keepttl": b""}
_GETEX_CONFLICTS: Final = {b"persist": b""}


def on_setnx(keyspace: Keyspace, args: list[bytes]) -> Reply:
    if keyspace.find(args[1]) is not None:
        return 0
    keyspace.set_string(args[1], args[2])
    return 1


def on_setex(unit: ExpiryUnit, keyspace: Keyspace, args: list[bytes]) -> Reply:
    command = args[0].decode("ascii").lower()
    expires_ms = read_expiry(args[2], unit, now_ms=keyspace.now_ms, command=command)
    keyspace.set_string(args[1], args[3], expires_ms)
    return OK


def on_getset(keyspace: Keyspace, args: list[bytes]) -> Reply:
    """redis GETSET. It removes the expiry."""
    before = keyspace.get_string(args[1])
    keyspace.set_string(args[1], args[2])
    return before


def on_getdel(keyspace: Keyspace, args: list[bytes]) -> Reply:
    value = keyspace.get_string(args[1])
    if value is not None:
        keyspace.delete(args[1])
    return value


def on_delex(keyspace: Keyspace, args: list[bytes]) -> Reply:
    """redis DELEX, of 8.4. It checks the condition only if the key exists."""
    if len(args) not in (2, 4):
        return wrong_arity(args)
    if len(args) == 4 and keyspace.find(args[1]) is not None:
        try:
            is_equal = keyspace.get_string(args[1], len(args[3])) == args[3]
        except WrongType:
            return Error("ERR Key should be of string type if conditions are specified")
        if (word := args[2].lower()) not in _COMPARISONS:
            return Error("ERR Invalid condition. Use IFEQ or IFNE")
        if is_equal != (word == b"ifeq"):
            return 0
    return int(keyspace.delete(args[1]))


def _key_flags_of_delex(args: list[bytes]) -> tuple[str, ...]:
    return ("RW", "access", "delete") if len(args) > 2 else ("RM", "delete")


def on_getex(keyspace: Keyspace, args: list[bytes]) -> Reply:
    """redis GETEX. A time in the past deletes the key. Without options, nothing changes."""
    options = _read_options(args, first=2, conflicts=_GETEX_CONFLICTS)
    key = args[1]
    value = _returned_string(keyspace, key)
    # Unlike in SET, an invalid time is ignored if the key does not exist.
    if value is None:
        return None
    if options.unit is not None:
        expires_ms = read_expiry(options.number, options.unit, now_ms=keyspace.now_ms, command="getex")
        if expires_ms <= keyspace.now_ms:
            keyspace.delete(key)
        else:
            keyspace.set_expiry(key, expires_ms)
    elif b"persist" in options.words:
        on_persist(keyspace, args)
    return value


def on_mset(keyspace: Keyspace, args: list[bytes]) -> Reply:
    if len(args) % 2 == 0:
        return _MSET_ARITY
    keyspace.read_ahead(args[1::2])
    _set_all(keyspace, args[1::2], args[2::2])
    return OK


def _set_all(keyspace: Keyspace, keys: list[bytes], values: list[bytes], expires_ms: int = 0) -> None:
    done = 0
    while done < len(keys):
        done += keyspace.set_strings(keys[done:], values[done:], expires_ms)


def on_msetnx(keyspace: Keyspace, args: list[bytes]) -> Reply:
    """redis MSETNX. It sets all keys or none."""
    if len(args) % 2 == 0:
        return _MSETNX_ARITY
    keyspace.read_ahead(args[1::2])
    for key in args[1::2]:
        if keyspace.find(key) is not None:
            return 0
    _set_all(keyspace, args[1::2], args[2::2])
    return 1


#: One key that is set without reading its value.
_ONE_SET: Final = KeySpec(1, 1, 1, ("OW", "update"))
_MANY_SET: Final = KeySpec(1, -1, 2, ("OW", "update"))


def _key_flags_of_set(args: list[bytes]) -> tuple[str, ...]:
    """Return the key's flags. It is only read with GET, IFEQ or IFNE (redis setGetKeys)."""
    words = set(map(bytes.lower, args[3:]))
    if b"get" in words or words & _COMPARISONS:
        return "RW", "access", "update"
    return "OW", "update"


#: Total size of the strings to which parts are appended at once. The last string may exceed it.
_APPENDED_BYTES_MAX: Final = 8 << 20

_OUT_OF_RANGE: Final = Error("ERR offset is out of range")


def on_strlen(keyspace: Keyspace, args: list[bytes]) -> Reply:
    return StringValue(keyspace, args[1]).length


def on_append(keyspace: Keyspace, args: list[bytes]) -> Reply:
    string = StringValue(keyspace, args[1])
    if string.length + len(args[2]) > STRING_BYTES_MAX:
        return STRING_TOO_LONG
    string.write(string.length, args[2])
    string.save()
    return string.length


def on_many_appends(keyspace: Keyspace, keys: Sequence[bytes], parts: Sequence[bytes]) -> list[Reply]:
    """redis APPEND, for many requests. Each string is copied once, however many parts it gets."""
    replies: list[Reply] = []
    strings: dict[bytes, list[bytes]] = {}
    lengths: dict[bytes, int] = {}
    held_bytes = 0
    for key, part in zip(keys, parts, strict=True):
        if key not in strings:
            if held_bytes > _APPENDED_BYTES_MAX:
                break
            value = keyspace.get_strings((key,))[0] or b""
            strings[key], lengths[key] = [value], len(value)
            held_bytes += len(value)
        strings[key].append(part)
        lengths[key] += len(part)
        replies.append(lengths[key])
    if max(lengths.values()) > WHOLE_BYTES_MAX:
        raise StringTooLong  # too long for one row, so the requests run one by one
    for key, all_parts in strings.items():
        keyspace.set_string(key, b"".join(all_parts), KEEP_EXPIRY)
    return replies


def on_getrange(keyspace: Keyspace, args: list[bytes]) -> Reply:
    """redis GETRANGE, SUBSTR. The range includes both ends. Negative ones count from the end."""
    first, last = integer_of(args[2]), integer_of(args[3])
    string = StringValue(keyspace, args[1])
    if last < first < 0:
        return b""
    # As in Redis 7.2, an end before the first byte means the first byte, not an empty range.
    first, last = (max(0, place + string.length if place < 0 else place) for place in (first, last))
    return string.read(first, last + 1)


def on_setrange(keyspace: Keyspace, args: list[bytes]) -> Reply:
    """redis SETRANGE. Zero bytes fill a gap before the new part."""
    offset, part = integer_of(args[2]), args[3]
    if offset < 0:
        return _OUT_OF_RANGE
    string = StringValue(keyspace, args[1])
    if not part:
        return string.length
    if max(offset + len(part), string.length) > STRING_BYTES_MAX:
        return STRING_TOO_LONG
    if not keyspace.may_make(gap_bytes := max(0, offset - string.length)):
        return MADE_TOO_MUCH
    string.write(offset, part)
    keyspace.made_bytes += max(0, string.made_bytes - gap_bytes - len(part))  # the rest of new pieces
    string.save()
    return string.length


#: A text above this length is never a valid number.
_NUMBER_BYTES_MAX: Final = 8192
_DECREMENT_OVERFLOW: Final = Error("ERR decrement would overflow")
NOT_FINITE: Final = Error("ERR increment would produce NaN or Infinity")


def on_incr(keyspace: Keyspace, args: list[bytes]) -> Reply:
    return _add(keyspace, args[1], 1)


def on_many_incrs(keyspace: Keyspace, keys: Sequence[bytes]) -> list[Reply]:
    """redis INCR, for many requests. Each counter is parsed and stored once."""
    values = [b"0" if value is None else value for value in keyspace.get_strings(keys)]
    before = dict(zip(keys, values, strict=True))
    try:
        counters = dict(zip(before, map(int, before.values()), strict=True))
    except ValueError:
        raise CommandRefused(NOT_AN_INTEGER) from None
    # Python accepts more spellings of numbers than Redis; see `parse_integer`.
    if [b"%d" % number for number in counters.values()] != [*before.values()]:
        raise CommandRefused(NOT_AN_INTEGER)
    if min(counters.values()) < INT64_MIN or max(counters.values()) + len(keys) > INT64_MAX:
        raise CommandRefused(OVERFLOW)
    replies: list[Reply] = []
    for key in keys:
        counters[key] = number = counters[key] + 1
        replies.append(number)
    _set_all(keyspace, [*counters], [b"%d" % number for number in counters.values()], KEEP_EXPIRY)
    return replies


def on_decr(keyspace: Keyspace, args: list[bytes]) -> Reply:
    return _add(keyspace, args[1], -1)


def on_incrby(keyspace: Keyspace, args: list[bytes]) -> Reply:
    return _add(keyspace, args[1], integer_of(args[2]))


def on_decrby(keyspace: Keyspace, args: list[bytes]) -> Reply:
    number = integer_of(args[2])
    return _DECREMENT_OVERFLOW if number == INT64_MIN else _add(keyspace, args[1], -number)


def _add(keyspace: Keyspace, key: bytes, number: int) -> Reply:
    value = keyspace.get_string(key, _NUMBER_BYTES_MAX)
    before = 0 if value is None else parse_integer(value)
    if before is None:
        return NOT_AN_INTEGER
    after = before + number
    if not INT64_MIN <= after <= INT64_MAX:
        return OVERFLOW
    keyspace.set_string(key, b"%d" % after, KEEP_EXPIRY)
    return after


def on_incrbyfloat(keyspace: Keyspace, args: list[bytes]) -> Reply:
    """redis INCRBYFLOAT. On every CPU, the digits are those of Redis on x86-64."""
    value = keyspace.get_string(args[1], _NUMBER_BYTES_MAX)
    keyspace.charge(cost_of_adding(value, args[2]))
    before = ZERO if value is None else parse_long_double(value)
    number = parse_long_double(args[2])
    if before is None or number is None:
        return NOT_A_FLOAT
    after = add(before, number)
    if after is None:
        return NOT_FINITE
    text = format_long_double(after)
    keyspace.set_string(args[1], text, KEEP_EXPIRY)
    return text


def _counter(name: str, arity: int, handler: Handler) -> CommandSpec:
    flags = "write denyoom fast"
    return row(name, arity, handler, flags, "string", keys=RW_ACCESS_UPDATE_KEY, value_args_min=NEVER)


COMMANDS: tuple[CommandSpec, ...] = (
    row("get", 2, on_get, "readonly fast", "string", keys=RO_ACCESS_KEY, bulk_handler=on_many_gets),
    row(
        "set",
        -3,
        on_set,
        "write denyoom",
        "string",
        keys=KeySpec(1, 1, 1, ("RW", "access", "update", "variable_flags"), flags_of=_key_flags_of_set),
        bulk_handler=on_many_sets,
        value_args_min=4,
    ),
    row("setnx", 3, on_setnx, "write denyoom fast", "string", keys=KeySpec(1, 1, 1, ("OW", "insert"))),
    row("setex", 4, partial(on_setex, ExpiryUnit.SECONDS), "write denyoom", "string", keys=_ONE_SET),
    row(
        "psetex",
        4,
        partial(on_setex, ExpiryUnit.MILLISECONDS),
        "write denyoom",
        "string",
        keys=_ONE_SET,
    ),
    row("getset", 3, on_getset, "write denyoom fast", "string", keys=RW_ACCESS_UPDATE_KEY),
    row(
        "getdel",
        2,
        on_getdel,
        "write fast",
        "string",
        keys=KeySpec(1, 1, 1, ("RW", "access", "delete")),
    ),
    row(
        "delex",
        -2,
        on_delex,
        "write fast",
        "string",
        keys=KeySpec(1, 1, 1, ("RW", "access", "delete", "variable_flags"), flags_of=_key_flags_of_delex),
        value_args_min=NEVER,
    ),
    row("getex", -2, on_getex, "write fast", "string", keys=RW_ACCESS_UPDATE_KEY),
    row("mget", -2, on_mget, "readonly fast", "string", keys=KeySpec(1, -1, 1, ("RO", "access"))),
    row("mset", -3, on_mset, "write denyoom", "string", keys=_MANY_SET),
    row("msetnx", -3, on_msetnx, "write denyoom", "string", keys=KeySpec(1, -1, 2, ("OW", "insert"))),
    row(
        "append",
        3,
        on_append,
        "write denyoom fast",
        "string",
        keys=KeySpec(1, 1, 1, ("RW", "insert")),
        bulk_handler=on_many_appends,
    ),
    row("strlen", 2, on_strlen, "readonly fast", "string", keys=RO_KEY),
    row("getrange", 4, on_getrange, "readonly", "string", keys=RO_ACCESS_KEY),
    row("substr", 4, on_getrange, "readonly", "string", keys=RO_ACCESS_KEY),
    row("setrange", 4, on_setrange, "write denyoom", "string", keys=RW_UPDATE_KEY),
    replace(_counter("incr", 2, on_incr), bulk_handler=on_many_incrs),
    _counter("decr", 2, on_decr),
    _counter("incrby", 3, on_incrby),
    _counter("decrby", 3, on_decrby),
    _counter("incrbyfloat", 3, on_incrbyfloat),
)
