"""Classifies requests and computes their size before they run."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection
from itertools import chain, groupby, pairwise
from typing import Final

from raftkv.clients.waiting import BUDGET_BYTES
from raftkv.commands.data.bits import reached_bytes
from raftkv.commands.data.streams import DELIVERED_COUNT_MAX
from raftkv.commands.table import STORE_FACTORS, CommandSpec, keys_of
from raftkv.keyspace.pieces import WHOLE_BYTES_MAX
from raftkv.keyspace.rows import STRING
from raftkv.keyspace.slots import hash_tag_of, slot_of
from raftkv.machine.machine import ESTIMATE_WORK_MAX, Machine
from raftkv.machine.transactions import Call, SizeLimit
from raftkv.resp.replies import CROSS_SLOT, Error

#: SETRANGE refuses offsets with more digits.
_OFFSET_DIGITS_MAX: Final = 9
#: A request with more arguments than this costs as much as many short ones.
FEW_ARGS_MAX: Final = 256
#: Cost of each argument of such a request. 4096 of them take 20 ms to apply.
ARG_COST_BYTES: Final = 256
#: Cost of each element of PFADD and each source of PFMERGE. Stored sizes do not predict how long these take.
_HYPERLOGLOG_BYTES: Final = {b"pfadd": 250, b"pfmerge": 128 << 10}
#: XREADGROUP and XAUTOCLAIM may take long if they ask for more entries than this. Each entry then costs
#: `_ENTRY_BYTES`, whether it exists yet or not.
_PLAIN_COUNT_MAX: Final = 128
_ENTRY_BYTES: Final = 1 << 10
#: `cost_and_size_limits` looks at about this many calls and keys.
_ESTIMATED_COUNT_MAX: Final = 256
#: Writes whose cost depends only on their payload, not on stored values.
RESTORES: Final = (b"restore", b"restore-asking")
#: Cost per byte of their payload. Decoding is slow, and LZF can expand it 88 times.
_RESTORE_FACTOR: Final = 32
#: Smaller values and payloads get no factor.
_FEW_BYTES: Final = 4 << 10
#: A size limit is twice the size of the value, plus this.
_SLACK_BYTES: Final = 4 << 10


def common_command(
    requests: list[list[bytes]], known: Callable[[bytes], CommandSpec | None]
) -> CommandSpec | None:
    """Return the command if all requests have the same one, spelled alike, with one key and a valid arity.

    Otherwise return None.
    """
    name, count = requests[0][0], len(requests[0])
    spec = known(name)
    if spec is None or not spec.has_one_key or not spec.args_min <= count <= spec.args_max:
        return None
    if len(requests) > 1:
        for args in requests:
            if args[0] != name or (len(args) != count and not spec.accepts(len(args))):
                return None
    return spec


def may_return_value(spec: CommandSpec, args: list[bytes]) -> bool:
    """True if a write may return its key's old value, as SET ... GET, or copy it, as APPEND."""
    if len(args) < spec.value_args_min:
        return False
    flags_of = spec.keys.flags_of
    return flags_of is None or "access" in flags_of(args)


def cost_of_args(count: int) -> int:
    """Return the cost of `count` arguments. It is 0 up to `FEW_ARGS_MAX`."""
    return ARG_COST_BYTES * count if count > FEW_ARGS_MAX else 0


def cost_of(machine: Machine, spec: CommandSpec, args: list[bytes], *, db: int) -> int:
    """Estimate the cost of a write, without that of its arguments. Copying or returning a byte costs 1.

    Bitmaps count only what is added or split.
    """
    if spec.name in _HYPERLOGLOG_BYTES:
        return _HYPERLOGLOG_BYTES[spec.name] * max(1, len(args) - 2)
    if spec.name in RESTORES:
        payload = args[3]
        is_plain_string = payload[:1] == b"\0" and payload[1:2] != b"\xc3"  # 0xC3 begins an LZF string
        return 0 if is_plain_string or len(payload) < _FEW_BYTES else _RESTORE_FACTOR * len(payload)
    if spec.name in (b"setbit", b"bitfield"):
        size_bytes = machine.reply_bytes(spec, args[:2], db=db)  # with many arguments, it would give up
        end_bytes, record = reached_bytes(args), machine.keyspace.cache.get(args[1])  # it was just loaded
        if end_bytes and record and record.kind == STRING and size_bytes > WHOLE_BYTES_MAX:
            return max(end_bytes, size_bytes)  # the first change cuts the string into pieces
        return max(0, end_bytes - size_bytes)
    size_bytes = machine.reply_bytes(spec, args, db=db)
    if spec.name in STORE_FACTORS and size_bytes >= _FEW_BYTES:
        return STORE_FACTORS[spec.name] * size_bytes
    if (count := _entries_count(spec, args)) > _PLAIN_COUNT_MAX:
        return size_bytes + _ENTRY_BYTES * min(count, DELIVERED_COUNT_MAX)
    if spec.name == b"setrange" and len(args[2]) <= _OFFSET_DIGITS_MAX and args[2].isdigit():
        size_bytes += int(args[2])
    return size_bytes


def _entries_count(spec: CommandSpec, args: list[bytes]) -> int:
    """Return how many entries XREADGROUP or XAUTOCLAIM asks for, and 0 for other commands."""
    return spec.elements_of(args) if spec.name in (b"xreadgroup", b"xautoclaim") and spec.elements_of else 0


def may_take_long(spec: CommandSpec, args: list[bytes]) -> bool:
    """True for a write that may work on thousands of stored elements, however short the request is."""
    is_search = spec.name in (b"lrem", b"linsert")
    return is_search or spec.name in STORE_FACTORS or _entries_count(spec, args) > _PLAIN_COUNT_MAX


def cost_and_size_limits(machine: Machine, calls: list[Call]) -> tuple[int, tuple[SizeLimit, ...]]:
    """Return `cost_of` for calls that `may_take_long`, and a size limit for each of their keys.

    If the cost is the whole budget, or estimating is slow, return at least `BUDGET_BYTES`, and no limits.
    """
    limits: list[SizeLimit] = []
    cost_bytes, keyspace = 0, machine.keyspace
    work_end = keyspace.work + ESTIMATE_WORK_MAX
    for count, call in enumerate(calls):
        if (spec := machine.commands.find(call.args)) is None:  # its level is not applied here yet
            continue
        cost_bytes += cost_of(machine, spec, call.args, db=call.db)
        is_slow = keyspace.work > work_end or count + len(limits) > _ESTIMATED_COUNT_MAX
        if is_slow or cost_bytes >= BUDGET_BYTES:
            return max(cost_bytes, BUDGET_BYTES), ()
        for key in keys_of(spec, call.args):
            limits.append((call.db, key, 2 * keyspace.value_bytes(key, sys.maxsize) + _SLACK_BYTES))
    return cost_bytes, tuple(limits)


def first_slot_of(spec: CommandSpec, args: list[bytes]) -> int:
    """Return the slot of a request's first key, or 0 if it has none."""
    keys = keys_of(spec, args)
    return slot_of(keys[0]) if keys else 0


def cluster_refusal(spec: CommandSpec, args: list[bytes]) -> Error | None:
    """Return the error if a node of a Redis Cluster refuses the request, else None."""
    places = spec.keys
    if places.first != places.last or places.count_at or places.streams_from or places.store_from:
        # Many keys in one request mostly share a hash tag. Comparing tags takes a quarter of the time.
        tags = (tag for tag, _ in groupby(map(hash_tag_of, keys_of(spec, args))))
        if any(slot != other for slot, other in pairwise(map(slot_of, tags))):
            return CROSS_SLOT
    return None if spec.cluster_refusal is None else spec.cluster_refusal(args)


def size_of(requests: Collection[list[bytes]]) -> int:
    """Return a close upper bound of the bytes that the requests take in a log entry.

    msgpack adds 2 bytes to an argument, 3 from 256 bytes on, 5 from 64 KB on, and up to 5 to a request.
    """
    data_bytes = sum(map(len, chain.from_iterable(requests)))
    return data_bytes + (data_bytes >> 15) + 3 * sum(map(len, requests)) + 5 * len(requests)
