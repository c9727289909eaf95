"""Derives Redis's keyspace events from a write command and the `keys` rows that it has changed.

For each changed key, most commands report `new` if it was missing, their own event, and `del` if it is gone.
A command that changes no row reports nothing. An event is written as `class:name`, such as `l:lpush`.
Its class is the letter of `notify-keyspace-events` that enables it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import Any, Final

from raftkv.commands.data.steps import Steps
from raftkv.commands.server.config import SET_EVENTS_NAME
from raftkv.commands.table import CommandSpec
from raftkv.keyspace.errors import Unfinished
from raftkv.keyspace.events import Events
from raftkv.keyspace.keyspace import Keyspace
from raftkv.keyspace.rows import EVENTS_ROW, KEY_OFFSET, KEYS, unpack_value
from raftkv.resp.replies import OK, Reply

#: Rows, or events, that `_report` handles in one step.
_ITEMS_PER_STEP: Final = 512
_NEW: Final = b"n:new"
_DEL: Final = b"g:del"
_ZADD_OPTIONS: Final = frozenset(b"nx xx gt lt ch incr".split())

#: The events of each class. `del=del,unlink` means that DEL and UNLINK report `del`. `persist` is short for
#: `persist=persist`.
_BY_CLASS: Final = {
    b"g": b"""del=del,unlink,getdel,delex expire=expire,pexpire,expireat,pexpireat,getex persist copy_to=copy
        rename=rename,renamenx move restore=restore,restore-asking""",
    b"$": b"""set=set,setnx,setex,psetex,getset,mset,msetnx,bitop append setrange incrbyfloat
        incrby=incr,decr,incrby,decrby setbit=setbit,bitfield pfadd=pfadd,pfmerge""",
    b"h": b"hset=hset,hmset,hsetnx hdel hincrby hincrbyfloat",
    b"l": b"""lpush=lpush,lpushx rpush=rpush,rpushx lpop=lpop,blpop,lmpop,blmpop rpop=rpop,brpop lset linsert
        ltrim lrem sortstore=sort lmove=lmove,blmove,rpoplpush,brpoplpush""",
    b"s": b"sadd=sadd,smove srem spop sunionstore sinterstore sdiffstore",
    b"z": b"""zadd=zadd,geoadd zincr=zincrby zrem zremrangebyrank zremrangebyscore zremrangebylex zrangestore
        zpopmin=zpopmin,bzpopmin,zmpop,bzmpop zpopmax=zpopmax,bzpopmax zunionstore zinterstore zdiffstore
        georadiusstore=georadius,georadiusbymember geosearchstore""",
    b"t": b"""xadd xtrim xdel xsetid xgroup|create xgroup|setid xgroup|destroy xgroup|delconsumer
        xgroup|createconsumer=xgroup|createconsumer,xreadgroup,xclaim,xautoclaim""",
}
#: The usual event of each command. `_events_of` has the exceptions.
EVENT_OF: Final = {
    command: b"%b:%b" % (letter, word.split(b"=")[0].replace(b"|", b"-"))
    for letter, words in _BY_CLASS.items()
    for word in words.split()
    for command in word.split(b"=")[-1].split(b",")
}


def load_events(keyspace: Keyspace) -> None:
    """Load `notify-keyspace-events`. If it is now off, the next commit still sends the collected events."""
    flags = (keyspace.rows.get(EVENTS_ROW) or b"").replace(b"A", b"g$lshzxt")
    if b"K" not in flags and b"E" not in flags:
        flags = b""
    if keyspace.events:
        keyspace.events.flags = flags
    elif flags:
        keyspace.events = Events(keyspace.rows, flags)


def on_set_events(keyspace: Keyspace, args: list[bytes]) -> Reply:
    keyspace.rows.change((EVENTS_ROW, args[1] or None))
    load_events(keyspace)
    # So much work makes `Machine._apply_commands` return. Its next call reads the new setting.
    keyspace.work += 2 << 20
    return OK


#: What CONFIG SET puts into the log. It is never part of a transaction, so it is never undone.
SET_EVENTS: Final = CommandSpec(
    name=SET_EVENTS_NAME, arity=2, flags=frozenset({"write"}), handler=on_set_events
)


def write_with_events(events: Events, spec: CommandSpec, keyspace: Keyspace, args: list[bytes]) -> Any:
    """Begin or continue a write, then add its events. Raises Unfinished after each step except the last."""
    if events.begun_at is None and not events.is_reporting:
        events.existed.clear()
        events.noted.clear()
    if spec.name not in EVENT_OF:
        return spec.handler(keyspace, args)
    if events.is_reporting and keyspace.unfinished:
        steps = keyspace.unfinished[0]
        events.is_reporting, keyspace.unfinished = False, None
    else:
        begun_at = keyspace.rows.savepoint() if events.begun_at is None else events.begun_at
        events.begun_at = None
        try:
            reply: Any = spec.handler(keyspace, args)
        except Unfinished:
            events.begun_at = begun_at
            raise
        steps = _report(events, keyspace, [spec.name, *args[1:]], begun_at, reply)
    try:
        next(steps)
    except StopIteration as end:
        return end.value
    events.is_reporting, keyspace.unfinished = True, (steps, 0)
    raise Unfinished


def _report(events: Events, keyspace: Keyspace, args: list[bytes], begun_at: int, reply: Reply) -> Steps:
    """Add the events for the rows that have changed since the savepoint `begun_at`. Return `reply`."""
    changes: dict[tuple[int, bytes], tuple[bool, Any]] = {}
    for count, (row_key, row) in enumerate(keyspace.rows.changes[begun_at:], 1):
        # Removing the row of an expired key is no change.
        if row_key[0] == KEYS and ((existed := events.existed.get(row_key, True)) or row):
            changes[keyspace.places.database_at(row_key[1]), row_key[KEY_OFFSET:]] = existed, row
        if count % _ITEMS_PER_STEP == 0:
            yield
    if changes:
        for count, event in enumerate(_events_of(args[0], args, keyspace.db, changes, events.noted), 1):
            events.add(*event)
            if count % _ITEMS_PER_STEP == 0:
                yield
    return reply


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
    event, source = EVENT_OF[name], (own_db, args[1])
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
    elif name.endswith(b"mpop"):  # it ends with the side, or with the side, COUNT and a number
        side = (args[-1] if args[-1].isalpha() else args[-3]).lower()
        planned[0] = {b"right": b"l:rpop", b"max": b"z:zpopmax"}.get(side, event), planned[0][1]
    elif name == b"zadd" and b"incr" in takewhile(_ZADD_OPTIONS.__contains__, map(bytes.lower, args[2:])):
        planned = [(b"z:zincr", source)]
    elif name == b"getex" and args[-1].lower() == b"persist":
        planned = [(b"g:persist", source)]
    elif name == b"xadd" and noted:
        planned.append((b"t:xtrim", source))
    elif name in (b"xreadgroup", b"xclaim", b"xautoclaim"):
        planned = [(event, each) for each in changes if each[1] in noted]
    for event, (db, key) in planned:
        existed, row = changes[db, key]
        if row is None:
            if event[0] not in b"g$" and not event.endswith(b"store"):  # the last element was removed
                yield event, db, key
            yield _DEL, db, key
            continue
        if not existed or event in (b"g:copy_to", b"g:restore"):  # Redis deletes their target first
            changes[db, key] = True, row
            yield _NEW, db, key
        yield event, db, key
        if event == b"$:set" and unpack_value(row)[1] and (name != b"set" or not _keeps_expiry(args)):
            yield b"g:expire", db, key


def _keeps_expiry(args: list[bytes]) -> bool:
    """True if a valid SET has the option KEEPTTL."""
    for word in (words := map(bytes.lower, args[3:])):
        if word in (b"ifeq", b"ifne"):
            next(words)
        elif word == b"keepttl":
            return True
    return False
