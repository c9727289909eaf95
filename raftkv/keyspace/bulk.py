"""Runs many commands that each add or pop one element, for about half of what they cost one by one.

Two shortcuts: a collection that is new or small, and stays small, is changed without a `Tree`. A large one
stays open for consecutive commands on its key.

Invariant: the rows are the same as after the single commands, because replicas may divide an entry into
different runs. A function may stop early. It returns one reply for each command that it ran.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any, Final

from raftkv.keyspace import rows, tree
from raftkv.keyspace.collections import LISTPACK_ELEMENT_BYTES_MAX, Hash, List, NamedElements, Set, SortedSet
from raftkv.keyspace.keyspace import ROW_WORK, Keyspace
from raftkv.keyspace.pages import HASHTABLE, INTSET, LARGE, LISTPACK, SKIPLIST, pack, unpack
from raftkv.resp.integers import parse_integer

_WORK_MAX: Final = 1 << 20
#: Commands in one `Tree.patch`, which does about that much work.
_PATCHED_MAX: Final = 512
#: First bytes of small collections whose encoding a short element does not change.
_PLAIN_SMALL: Final = (LISTPACK, HASHTABLE, SKIPLIST)


def set_elements(
    kind: type[NamedElements[Any]],
    keyspace: Keyspace,
    keys: Sequence[bytes],
    names: Sequence[bytes],
    values: Sequence[Any],
) -> list[Any]:
    """Set elements, as HSET, SADD or ZADD do. Return 1 for each new one, else 0."""
    replies: list[int] = []
    is_hash, work_end = kind is Hash, keyspace.work + _WORK_MAX
    short_bytes = LISTPACK_ELEMENT_BYTES_MAX
    while (position := len(replies)) < len(keys) and keyspace.work < work_end:
        key, name, value = keys[position], names[position], values[position]
        record = keyspace.find(key)
        is_short = len(name) <= short_bytes and (not is_hash or len(value) <= short_bytes)
        if is_short and record is None:
            may_be_integer = kind is Set and name < b":"  # parsing a word takes 5 microseconds
            encoding = INTSET if may_be_integer and parse_integer(name) is not None else LISTPACK
            keyspace.set_collection(key, kind.KIND, b"%c%b" % (encoding, pack({name: value})), 0)
            replies.append(1)
            continue
        if (
            is_short
            and record
            and record.kind == kind.KIND
            and (
                record.value[0] in _PLAIN_SMALL
                or (record.value[0] == INTSET and parse_integer(name) is not None)
            )
        ):
            page = unpack(record.value[1:])
            before, page[name] = page.get(name), value
            if before == value and not is_hash:
                keyspace.work += ROW_WORK
                replies.append(0)
                continue
            if len(row := pack(page)) <= tree.SMALL_BYTES_MAX and len(page) <= tree.SMALL_COUNT_MAX:
                keyspace.put(key, record, record.kind, record.expires_ms, record.value[:1] + row)
                replies.append(1 if before is None else 0)
                continue
        table, is_changed = kind(keyspace, key), False
        end = _end_of_run(keys, position, _PATCHED_MAX) if table.tree.root else position
        # The two trees of a sorted set would number their new pages in another order.
        if kind is not SortedSet and table.suits_patch(end - position):
            found: list[Any] = []
            changes = [
                (tree.hash_of(names[each]), (names[each], values[each], is_hash))
                for each in range(position, end)
            ]
            for _ in table.patch(changes, found):
                if keyspace.work > work_end:
                    break
            replies += [1 if before is None else 0 for before in found]
            if is_hash or None in found:
                table.save()
            continue
        while position < len(keys) and keys[position] == key:
            before = table.get(names[position])
            replies.append(1 if before is None else 0)
            if before != values[position] or is_hash:
                table.replace(names[position], before, values[position])
                table.flush()
                is_changed = True
            if table.tree.root is None or keyspace.work > work_end:
                break
            position += 1
        if is_changed:
            table.save()
    return replies


def push_items(
    is_left: bool, keyspace: Keyspace, keys: Sequence[bytes], values: Sequence[bytes]
) -> list[Any]:
    """Push items, as LPUSH or RPUSH do. Return each new length."""
    replies: list[int] = []
    work_end = keyspace.work + _WORK_MAX
    while (first := len(replies)) < len(keys) and keyspace.work < work_end:
        key, end = keys[first], _end_of_run(keys, first)
        record = keyspace.find(key)
        if end == first + 1 and record is None and len(row := pack([values[first]])) <= tree.SMALL_BYTES_MAX:
            keyspace.set_collection(key, rows.LIST, b"%c%b" % (LISTPACK, row), 0)
            replies.append(1)
            continue
        if end == first + 1 and record and record.kind == rows.LIST and record.value[0] < LARGE:
            page = unpack(record.value[1:])
            page.insert(0 if is_left else len(page), values[first])
            if len(row := pack(page)) <= tree.SMALL_BYTES_MAX and len(page) <= tree.SMALL_COUNT_MAX:
                keyspace.put(key, record, rows.LIST, record.expires_ms, record.value[:1] + row)
                replies.append(len(page))
                continue
        items, pushed, position = List(keyspace, key), values[first:end], 0
        replies += range(len(items) + 1, len(items) + 1 + len(pushed))
        while position < len(pushed):
            position = items.push(pushed, position, is_left=is_left)
        items.save()
    return replies


def pop_items(is_left: bool, keyspace: Keyspace, keys: Sequence[bytes]) -> list[Any]:
    """Pop and return items, as LPOP or RPOP without a count do."""
    replies: list[bytes | None] = []
    work_end = keyspace.work + _WORK_MAX
    while (first := len(replies)) < len(keys) and keyspace.work < work_end:
        key, end = keys[first], _end_of_run(keys, first)
        if (record := keyspace.find(key)) is None:
            replies += [None] * (end - first)
            continue
        if end == first + 1 and record.kind == rows.LIST and record.value[0] < LARGE:
            page = unpack(record.value[1:])
            if len(page) > 1:
                replies.append(page.pop(0 if is_left else -1))
                keyspace.put(key, record, rows.LIST, record.expires_ms, record.value[:1] + pack(page))
                continue
        items = List(keyspace, key)
        replies += items.pop(end - first, is_left=is_left)
        while items and len(replies) < end and keyspace.work < work_end:
            replies += items.pop(end - len(replies), is_left=is_left)
        items.save()
    return replies


def pop_members(keyspace: Keyspace, keys: Sequence[bytes]) -> list[Any]:
    """Pop and return random members, as SPOP without a count does."""
    replies: list[Any] = []
    work_end = keyspace.work + _WORK_MAX
    while (first := len(replies)) < len(keys) and keyspace.work < work_end:
        members, end = Set(keyspace, keys[first]), _end_of_run(keys, first, _PATCHED_MAX)
        if not members:
            replies += [None] * (end - first)
            continue
        if members.suits_patch(end - first):
            for _ in members.pop_each_at(members.draw_each(end - first), replies):
                pass
        while members and len(replies) < end:
            replies.append(members.pop_at(members.dice()(len(members))))
            members.flush()
            if keyspace.work > work_end:
                break
        members.save()
    return replies


def _end_of_run(keys: Sequence[bytes], first: int, count_max: int = sys.maxsize) -> int:
    """Return the position behind the keys that equal `keys[first]`."""
    end = first + 1
    while end < len(keys) and keys[end] == keys[first] and end - first < count_max:
        end += 1
    return end
