"""Derives Redis's keyspace events from a write command and the `keys` rows that it has changed.

For each changed key, most commands report `new` if it was missing, their own event, and `del` if it is gone.
A command that changes no row reports nothing. Events are written as `class:name`.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import Any, Final

from raftkv.commands.server.config import SET_EVENTS_NAME
from raftkv.commands.table import CommandSpec
from raftkv.keyspace.events import Events
from raftkv.keyspace.keyspace import Keyspace, Unfinished
from raftkv.keyspace.levels import STREAMS_LEVEL
from raftkv.keyspace.rows import EVENTS_ROW, KEY_OFFSET, KEYS, unpack_value
from raftkv.resp.replies import OK, Reply

_NEW: Final = b"n:new"
_DEL: Final = b"g:del"
_ZADD_OPTIONS: Final = frozenset(b"nx xx gt lt ch incr".split())

#: By class: `event=command,command`, or only the name if the event is called like its command.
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
    """Adopt the stored setting. If it was turned off, `Machine.commit` takes the last messages first."""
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
    keyspace.work += 2 << 20  # ends the loop of `Machine._apply_commands`, which reads the setting only once
    return OK


#: Internal, and never part of a transaction, so it is never undone.
SET_EVENTS: Final = CommandSpec(
    name=SET_EVENTS_NAME, arity=2, flags=frozenset({"write"}), level=STREAMS_LEVEL, handler=on_set_events
)


def write_with_events(events: Events, spec: CommandSpec, keyspace: Keyspace, args: list[bytes]) -> Any:
    """Call the handler of a write. Once it has finished, add its events."""
    if events.begun_at is None:
        events.existed.clear()
        events.noted.clear()
    if spec.name not in EVENT_OF:
        return spec.handler(keyspace, args)
    begun_at = keyspace.rows.savepoint() if events.begun_at is None else events.begun_at
    events.begun_at = None
    try:
        reply = spec.handler(keyspace, args)
    except Unfinished:
        events.begun_at = begun_at
        raise
    changes: dict[tuple[int, bytes], tuple[bool, Any]] = {}
    for row_key, row in keyspace.rows.changes[begun_at:]:
        if row_key[0] == KEYS and ((existed := events.existed.get(row_key, True)) or row):
            changes[keyspace.places.database_at(row_key[1]), row_key[KEY_OFFSET:]] = existed, row
    if changes:
        for event, db, key in _events_of(spec.name, args, keyspace.db, changes, events.noted):
            events.add(event, db, key)
    return reply


def _events_of(
    name: bytes,
    args: list[bytes],
    own_db: int,
    changes: dict[tuple[int, bytes], tuple[bool, bytes | None]],
    noted: set[bytes],
) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield event, database and key. `changes` tells of each key whether it existed, and its new row."""
    event, source = EVENT_OF[name], (own_db, args[1])
    steps = [(event, each) for each in changes]
    if event in (b"g:rename", b"g:move"):
        (target,) = changes.keys() - {source}
        yield from ((_NEW, *target), (event + b"_from", *source), (event + b"_to", *target))
        return
    if event == b"l:lmove":
        pop, push = (args[3][:1].lower(), args[4][:1].lower()) if len(args) > 4 else (b"r", b"l")
        steps = [(b"l:%bpush" % push, (own_db, args[2])), (b"l:%bpop" % pop, source)]
    elif name == b"smove":
        steps[0] = b"s:srem", source
    elif name in (b"mset", b"msetnx"):  # keys may repeat
        steps = [(event, (own_db, key)) for key in args[1::2]]
    elif name.endswith(b"mpop"):
        side = (args[-1] if args[-1].isalpha() else args[-3]).lower()
        steps[0] = {b"right": b"l:rpop", b"max": b"z:zpopmax"}.get(side, event), steps[0][1]
    elif name == b"zadd" and b"incr" in takewhile(_ZADD_OPTIONS.__contains__, map(bytes.lower, args[2:])):
        steps = [(b"z:zincr", source)]
    elif name == b"getex" and args[-1].lower() == b"persist":
        steps = [(b"g:persist", source)]
    elif name == b"xadd" and noted:
        steps.append((b"t:xtrim", source))
    elif name in (b"xreadgroup", b"xclaim", b"xautoclaim"):
        steps = [(event, each) for each in changes if each[1] in noted]
    for event, (db, key) in steps:
        existed, row = changes[db, key]
        if row is None:
            if event[0] not in b"g$" and not event.endswith(b"store"):  # it has removed the last element
                yield event, db, key
            yield _DEL, db, key
            continue
        if not existed or event in (b"g:copy_to", b"g:restore"):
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
