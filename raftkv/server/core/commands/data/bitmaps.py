"""Bitmap commands, such as SETBIT. Bit 0 is the most significant bit of a string's first byte."""

import operator
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.server.core.command_table import CommandSpec, KeySpec, integer_of
from raftkv.server.core.commands.data.steps import (
    Steps,
    is_first_of,
    read_command,
    refusal,
    split_options,
    stepwise,
)
from raftkv.server.core.commands.specs import RW_ACCESS_UPDATE_KEY, command
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.core.resp.replies import SYNTAX_ERROR, CommandError, Error, Reply
from raftkv.server.core.types.chunked_strings import StringValue

#: A large string is processed in chunks of this size, each as one integer.
_CHUNK_BYTES: Final = 64 << 10
_OPERAND_COUNTS: Final = {b"get": 2, b"set": 3, b"incrby": 3, b"overflow": 1}
_WIDTHS: Final = {b"%c%d" % (sign, width): width for sign in b"iu" for width in range(1, 65)}
#: The operator that combines the sources of each BITOP operation. NOT reads its single source as OR does,
#: and then inverts the result.
_OPERATORS: Final = {
    b"and": operator.and_,
    b"xor": operator.xor,
    **dict.fromkeys((b"or", b"not", b"one", b"diff", b"diff1", b"andor"), operator.or_),
}
#: These operations OR all sources except the first. The function combines the first source with that result.
_WITH_FIRST: Final[dict[bytes, Callable[[int, int], int]]] = {
    b"diff": lambda first, others: first & ~others,
    b"diff1": lambda first, others: ~first & others,
    b"andor": operator.and_,
}

#: These replies have the same wording as in Redis.
_BAD_OFFSET: Final = Error("ERR bit offset is not an integer or out of range")
_BAD_TYPE: Final = Error(
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
)


def _read_offset(text: bytes, factor: int = 1) -> int:
    offset = integer_of(text, _BAD_OFFSET, least=0) * factor
    if offset >= 1 << 32:
        raise CommandError(_BAD_OFFSET)
    return offset


def _get_bits(string: StringValue, first: int, end: int) -> int:
    """Return the bits of [first, end) as a number. Bits beyond the end of the string are 0."""
    low = first >> 3
    high = (end + 7) >> 3
    number = int.from_bytes(string.read(low, high).ljust(high - low, b"\0"))
    if end & 7:  # even a shift by 0 copies the number
        number >>= -end & 7
    return number & ((1 << (end - first)) - 1) if first & 7 else number


def _flip_bits(string: StringValue, first: int, end: int, flipped: int) -> None:
    """XOR the bits [first, end) of `string` with the mask `flipped`, extending the string if necessary."""
    low = first >> 3
    high = (end + 7) >> 3
    string.write(low, (_get_bits(string, 8 * low, 8 * high) ^ flipped << (-end & 7)).to_bytes(high - low))


def on_getbit(keyspace: Keyspace, args: list[bytes]) -> Reply:
    offset = _read_offset(args[2])
    return _get_bits(StringValue(keyspace, args[1]), offset, offset + 1)


def on_setbit(keyspace: Keyspace, args: list[bytes]) -> Reply:
    pos, skipped = divmod(_read_offset(args[2]), 8)
    if args[3] not in (b"0", b"1"):
        return Error("ERR bit is not an integer or out of range")
    string = StringValue(keyspace, args[1])
    mask = 0x80 >> skipped
    before = int.from_bytes(string.read(pos, pos + 1))
    after = before | mask if args[3] == b"1" else before & ~mask
    if after != before or pos >= string.length:
        string.write(pos, after.to_bytes())
        string.save()
    return 1 if before & mask else 0


def _read_unit(words: list[bytes]) -> int:
    """Parse the optional BIT or BYTE argument, and return the unit in bits: 1, or 8 by default."""
    return 1 if words and is_first_of(words[0], b"bit", b"byte") else 8


def _chunks(string: StringValue, first: int, last: int, unit: int) -> Iterator[tuple[int, int]]:
    """Split the range of BITCOUNT or BITPOS into chunks. Yield each chunk's bit offsets as [start, end).

    `first` and `last` are inclusive, and count from the end if negative. `unit` is 8 if they count bytes, and
    1 if they count bits.
    """
    count = 8 * string.length // unit
    step = 8 * _CHUNK_BYTES
    first, last = [max(0, pos + count if pos < 0 else pos) for pos in (first, last)]
    end = min(last + 1, count) * unit
    for low in range(first * unit, end, step):
        yield low, min(low + step, end)


def on_bitcount(keyspace: Keyspace, args: list[bytes]) -> Steps:
    """BITCOUNT: count the set bits in a string or range. As in Valkey, the end of the range is optional."""
    if len(args) > 5:
        return SYNTAX_ERROR
    first = integer_of(args[2]) if len(args) > 2 else 0
    last = integer_of(args[3]) if len(args) > 3 else -1
    unit = _read_unit(args[4:])
    string = StringValue(keyspace, args[1])
    count = 0
    if last < first < 0:
        return 0
    for low, end in _chunks(string, first, last, unit):
        count += _get_bits(string, low, end).bit_count()
        yield
    return count


def on_bitpos(keyspace: Keyspace, args: list[bytes]) -> Steps:
    """BITPOS: find the first 0 or 1 bit. If no end is given, the string is treated as zero-padded."""
    if (bit := integer_of(args[2])) not in (0, 1):
        return Error("ERR The bit argument must be 1 or 0.")
    if len(args) > 6:
        return SYNTAX_ERROR
    first = integer_of(args[3]) if len(args) > 3 else 0
    unit = _read_unit(args[5:])
    has_last = len(args) > 4
    last = integer_of(args[4]) if has_last else -1
    string = StringValue(keyspace, args[1])
    end = -1
    if not string.exists:
        return -1 if bit else 0
    for low, end in _chunks(string, first, last, unit):
        matches = _get_bits(string, low, end)
        if not bit:
            matches ^= (1 << (end - low)) - 1
        if matches:
            return end - matches.bit_length()
        yield
    return -1 if bit or has_last else end


def on_bitop(keyspace: Keyspace, args: list[bytes]) -> Reply:
    """BITOP: combine the source strings one at a time, and store the result. Short ones are zero-padded."""
    name = args[1].lower()
    if name not in _OPERATORS:
        return SYNTAX_ERROR
    if name == b"not" and len(args) > 4:
        return Error("ERR BITOP NOT must be called with a single source key.")
    with_first = _WITH_FIRST.get(name)
    if with_first and len(args) < 5:
        return Error(f"ERR BITOP {name.upper().decode()} must be called with at least two source keys.")
    chunks: dict[int, int] = {}
    # For ONE: chunk offset -> the bits that are set in more than one source.
    repeated: dict[int, int] = {}
    first_source = StringValue(keyspace, args[3])
    length = first_source.length
    combine = _OPERATORS[b"or"]  # OR with zeros copies the first source
    for key in args[4:] if with_first else args[3:]:
        source = StringValue(keyspace, key)
        length = max(length, source.length)
        keyspace.check_time()
        for offset in range(0, length, _CHUNK_BYTES):
            before = chunks.get(offset, 0)
            chunk = _chunk_at(source, offset)
            chunks[offset] = combine(before, chunk)
            if name == b"one":
                repeated[offset] = repeated.get(offset, 0) | before & chunk
        combine = _OPERATORS[name]
    parts = []
    for offset, chunk in chunks.items():
        size_bytes = min(_CHUNK_BYTES, length - offset)
        flipped = (1 << 8 * size_bytes) - 1 if name == b"not" else repeated.get(offset, 0)
        result = with_first(_chunk_at(first_source, offset), chunk) if with_first else chunk ^ flipped
        parts.append(result.to_bytes(size_bytes, "little"))
    if length:
        keyspace.set_string(args[2], b"".join(parts))
    else:
        keyspace.delete(args[2])
    return length


def _chunk_at(string: StringValue, offset: int) -> int:
    return int.from_bytes(string.read(offset, offset + _CHUNK_BYTES), "little")


@dataclass(slots=True)
class _FieldOperation:
    """One GET, SET or INCRBY operation of BITFIELD, on the bit range [first, end)."""

    name: bytes
    first: int
    end: int
    is_signed: bool
    operand: int
    overflow: bytes

    def run(self, string: StringValue) -> tuple[int | None, int]:
        """Evaluate this BITFIELD operation without changing `string`.

        Return the operation's reply, and a mask of the field's bits that the caller must invert to apply it.
        """
        # The field holds one of `count` values starting at `least`. `(x - least) % count + least` wraps x.
        count = 1 << (self.end - self.first)
        least = -count // 2 if self.is_signed else 0
        before = (_get_bits(string, self.first, self.end) - least) % count + least
        if self.name == b"get":
            return before, 0
        after = before + self.operand
        if self.name == b"set":  # for an unsigned field, Redis casts a negative value to uint64
            after = self.operand if self.is_signed else self.operand % (1 << 64)
        nearest = max(least, min(after, least + count - 1))
        if after != nearest and self.overflow == b"fail":
            return None, 0
        after = nearest if self.overflow == b"sat" else (after - least) % count + least
        return before if self.name == b"set" else after, (before ^ after) % count


def _read_operations(args: list[bytes]) -> Iterator[_FieldOperation]:
    overflow = b"wrap"
    for name, words in split_options(args[2:], _OPERAND_COUNTS):
        if name == b"overflow":
            if (overflow := words[0].lower()) not in (b"wrap", b"sat", b"fail"):
                raise refusal("Invalid OVERFLOW type specified")
            continue
        if (width := _WIDTHS.get(words[0])) is None or words[0] == b"u64":
            raise CommandError(_BAD_TYPE)
        first = _read_offset(words[1].removeprefix(b"#"), width if words[1][:1] == b"#" else 1)
        operand = 0 if name == b"get" else integer_of(words[2])
        yield _FieldOperation(name, first, first + width, words[0][:1] == b"i", operand, overflow)


def on_bitfield(keyspace: Keyspace, args: list[bytes]) -> Reply:
    """BITFIELD, BITFIELD_RO: run the GET, SET and INCRBY operations, and return one result for each.

    SET and INCRBY extend the string to cover their bit field, even if OVERFLOW FAIL rejects the new value.
    """
    operations = list(_read_operations(args))
    if args[0].lower() == b"bitfield_ro" and any(each.name != b"get" for each in operations):
        return Error("ERR BITFIELD_RO only supports the GET subcommand")
    string = StringValue(keyspace, args[1])
    is_changed = False
    replies: list[Reply] = []
    for operation in operations:
        reply, flipped = operation.run(string)
        replies.append(reply)
        if flipped or (operation.name != b"get" and operation.end > 8 * string.length):
            _flip_bits(string, operation.first, operation.end, flipped)
            is_changed = True
    if is_changed:
        string.save()
    return replies


def _key_flags_of_bitfield(args: list[bytes]) -> tuple[str, ...]:
    """Return the key spec flags of a BITFIELD request: read-only if it is valid and has no SET or INCRBY."""
    with suppress(CommandError):
        if all(name in (b"get", b"overflow") for name, _ in split_options(args[2:], _OPERAND_COUNTS)):
            return "RO", "access"
    return RW_ACCESS_UPDATE_KEY.flags


_FIELD_KEY: Final = KeySpec(
    1, 1, 1, ("RW", "access", "update", "variable_flags"), flags_of=_key_flags_of_bitfield
)
_BITOP_KEYS: Final = KeySpec(2, -1, 1, ("OW", "update"), ("RO", "access"))
_read: Final = partial(read_command, "bitmap")
_write: Final = partial(command, flags="write denyoom", categories="bitmap")

COMMANDS: tuple[CommandSpec, ...] = (
    _read("getbit", 3, on_getbit, "fast"),
    read_command("bitmap", "bitcount", -2, stepwise(on_bitcount), traits=["shares_replies"]),
    read_command("bitmap", "bitpos", -3, stepwise(on_bitpos), traits=["shares_replies"]),
    _read("bitfield_ro", -2, on_bitfield, "fast"),
    _write("setbit", 4, on_setbit, keys=RW_ACCESS_UPDATE_KEY, event=b"$:setbit"),
    _write("bitfield", -2, on_bitfield, keys=_FIELD_KEY, event=b"$:setbit"),
    _write("bitop", -4, on_bitop, keys=_BITOP_KEYS, event=b"$:set"),
)
