"""Derives Redis's keyspace events from a write command and the `keys` rows that it has changed.

For each changed key, most commands report `new` if it was missing, their own event, and `del` if it is gone.
A command that changes no row reports nothing. An event is written as `class:name`, such as `l:lpush`.
Its class is the letter of `notify-keyspace-events` that enables it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from raftkv.server.keyspace.events import Events
from raftkv.server.keyspace.keyspace import Keyspace
from raftkv.server.keyspace.layout import KEY_OFFSET, KEYS, unpack_value

_NEW: Final = b"n:new"
_DEL: Final = b"g:del"
_ZADD_OPTIONS: Final = frozenset(b"nx xx gt lt ch incr".split())

#: The events of each class. `del=del,unlink` means that DEL and UNLINK report `del`. `persist` is short for
#: `persist=persist`.
_BY_CLASS: Final = {
    b"g": b"""del=del,unlink,getdel,delex,delifeq expire=expire,pexpire,expireat,pexpireat,getex persist
        copy_to=copy rename=rename,renamenx move restore=restore,restore-asking""",
    b"$": b"""set=set,setnx,setex,psetex,getset,mset,msetnx,msetex,bitop append setrange incrbyfloat
        incrby=incr,decr,incrby,decrby,increx setbit=setbit,bitfield pfadd=pfadd,pfmerge""",
    b"h": b"hset=hset,hmset,hsetnx hdel=hdel,hgetdel hincrby hincrbyfloat",
    b"l": b"""lpush=lpush,lpushx rpush=rpush,rpushx lpop=lpop,blpop,lmpop,blmpop rpop=rpop,brpop lset linsert
        ltrim lrem sortstore=sort lmove=lmove,blmove,rpoplpush,brpoplpush""",
    b"s": b"sadd=sadd,smove srem spop sunionstore sinterstore sdiffstore",
    b"z": b"""zadd=zadd,geoadd zincr=zincrby zrem zremrangebyrank zremrangebyscore zremrangebylex zrangestore
        zpopmin=zpopmin,bzpopmin,zmpop,bzmpop zpopmax=zpopmax,bzpopmax zunionstore zinterstore zdiffstore
        georadiusstore=georadius,georadiusbymember geosearchstore""",
    b"t": b"""xadd xtrim xdel=xdel,xdelex,xackdel xsetid xgroup|create xgroup|setid xgroup|destroy
        xgroup|delconsumer xgroup|createconsumer=xgroup|createconsumer,xreadgroup,xclaim,xautoclaim""",
    b"d": b"""json.set json.mset json.merge json.del=json.del,json.forget json.clear json.toggle
        json.numincrby json.nummultby json.strappend json.arrappend json.arrinsert
        json.arrpop json.arrtrim""",
}
#: The usual event of each command. `_events_of` has the exceptions.
EVENT_OF: Final = {
    command: b"%b:%b" % (letter, word.split(b"=")[0].replace(b"|", b"-"))
    for letter, words in _BY_CLASS.items()
    for word in words.split()
    for command in word.split(b"=")[-1].split(b",")
}


def add_events(events: Events, keyspace: Keyspace, name: bytes, args: list[bytes]) -> None:
    """Add the events for the rows that the innermost write has changed. Raises TooLarge."""
    if name not in EVENT_OF:
        return
    changes: dict[tuple[int, bytes], tuple[bool, bytes | None]] = {}
    for row_key in keyspace.rows.undo:
        row = keyspace.rows.puts[row_key]
        # Removing the row of an expired key is no change.
        if row_key[0] == KEYS and ((existed := events.existed.get(row_key, True)) or row):
            changes[keyspace.database_map.database_at(row_key[1]), row_key[KEY_OFFSET:]] = existed, row
    if changes and args[1] not in events.unreported:
        for event in _events_of(name, args, keyspace.db, changes, events.noted):
            events.add(*event)


def _events_of(
    name: bytes,
    args: list[bytes],
    own_db: int,
    changes: dict[tuple[int, bytes], tuple[bool, bytes | None]],
    noted: set[bytes],
) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield (event, database, key) for each event of a command, in Redis's order.

    `changes` maps (database, key) to whether the key existed before, and its new row or None if deleted.
    """
    event = EVENT_OF[name]
    source = (own_db, args[1])
    # Each changed key gets the usual event, except in the cases below. The last loop adds `new` and `del`.
    planned = [(event, each) for each in changes]
    if event in (b"g:rename", b"g:move"):
        (target,) = changes.keys() - {source}
        yield from ((_NEW, *target), (event + b"_from", *source), (event + b"_to", *target))
        return
    if event == b"l:lmove":
        pop, push = (args[3][:1].lower(), args[4][:1].lower()) if len(args) > 4 else (b"r", b"l")
        planned = [(b"l:%bpush" % push, (own_db, args[2])), (b"l:%bpop" % pop, source)]
    elif name == b"smove":
        planned[0] = b"s:srem", source
    elif name in (b"mset", b"msetnx"):  # keys may repeat
        planned = [(event, (own_db, key)) for key in args[1::2]]
    elif name == b"json.mset":
        planned = [(event, (own_db, key)) for key in args[1::3] if (own_db, key) in changes]
    elif name == b"msetex":  # unlike SET, it reports the expiry first
        end = 2 + 2 * int(args[1])
        has_expiry = any(word.lower() in (b"ex", b"px", b"exat", b"pxat") for word in args[end:])
        of_each_key = (b"g:expire", event) if has_expiry else (event,)
        planned = [(each, (own_db, key)) for key in args[2:end:2] for each in of_each_key]
    elif name.endswith(b"mpop"):  # it ends with the side, or with the side, COUNT and a number
        side = (args[-1] if args[-1].isalpha() else args[-3]).lower()
        planned[0] = {b"right": b"l:rpop", b"max": b"z:zpopmax"}.get(side, event), planned[0][1]
    elif name == b"zadd" and b"incr" in takewhile(_ZADD_OPTIONS.__contains__, map(bytes.lower, args[2:])):
        planned = [(b"z:zincr", source)]
    elif name == b"getex" and args[-1].lower() == b"persist":
        planned = [(b"g:persist", source)]
    elif name == b"increx":
        words = set(map(bytes.lower, args[2:]))
        planned = [(b"$:incrbyfloat" if b"byfloat" in words else event, source)]
        if noted and changes[source][1]:
            planned.append((b"g:persist" if b"persist" in words else b"g:expire", source))
    elif name == b"xadd" and noted:
        planned.append((b"t:xtrim", source))
    elif name in (b"xreadgroup", b"xclaim", b"xautoclaim", b"xdelex", b"xackdel"):
        planned = [(event, each) for each in changes if each[1] in noted]
    for event, (db, key) in planned:
        existed, row = changes[db, key]
        if row is None:
            if event[0] not in b"g$" and not event.endswith(b"store"):  # the last element was removed
                yield event, db, key
            if event != b"d:json.del":
                yield _DEL, db, key
            continue
        if not existed or event in (b"g:copy_to", b"g:restore"):  # Redis deletes their target first
            changes[db, key] = True, row
            yield _NEW, db, key
        yield event, db, key
        if event == b"$:set" and unpack_value(row)[1] and _sets_expiry(name, args):
            yield b"g:expire", db, key


def _sets_expiry(name: bytes, args: list[bytes]) -> bool:
    """True if the expiry of a string that this command has set is new, and not reported yet."""
    if name != b"set":
        return name != b"msetex"
    for word in (words := map(bytes.lower, args[3:])):
        if word in (b"ifeq", b"ifne", b"ifdeq", b"ifdne"):
            next(words)
        elif word == b"keepttl":
            return False
    return True
