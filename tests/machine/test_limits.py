"""Limits of single commands (`docs/reference/limits.md`)."""

from __future__ import annotations

import pytest

from raftkv.commands.table import KEYS_MAX, Sliced
from raftkv.keyspace.levels import STRING_BYTES_MAX
from raftkv.machine.batch import Batch, Run
from raftkv.resp.replies import OK, STRING_TOO_LONG, Error
from tests.machine.replica import Replica

#: Writes that take any number of keys, with the arguments for each key.
MANY_KEYS = {b"del": 1, b"unlink": 1, b"mset": 2, b"msetnx": 2}


@pytest.mark.parametrize("name", MANY_KEYS)
def test_a_write_names_at_most_so_many_keys(name: bytes) -> None:
    """No key is changed."""
    args = [word for number in range(KEYS_MAX + 1) for word in [b"%d" % number] * MANY_KEYS[name]]
    replica = Replica()
    replica.write(b"SET", b"%d" % KEYS_MAX, b"")
    refusal = Error(f"ERR '{name.decode()}' takes at most 16384 keys, nothing was done")
    assert replica.write(name, *args) == refusal
    assert replica.write(b"SETNX", b"%d" % KEYS_MAX, b"") == 0
    assert replica.write(name.upper(), *args[: -MANY_KEYS[name]]) != refusal


def test_no_command_makes_a_longer_string() -> None:
    """SETRANGE with 40 bytes created a string of 512 MB, which blocked every node for seconds."""
    replica = Replica()
    last = b"%d" % (STRING_BYTES_MAX - 1)
    assert replica.write(b"SETRANGE", b"k", b"%d" % STRING_BYTES_MAX, b"x") == STRING_TOO_LONG
    assert replica.write(b"SETRANGE", b"k", last, b"x") == STRING_BYTES_MAX
    assert replica.write(b"APPEND", b"k", b"x") == STRING_TOO_LONG
    assert replica.read(b"STRLEN", b"k") == STRING_BYTES_MAX


def test_a_longer_string_from_set_can_be_replaced_or_deleted() -> None:
    """Other commands that would write its row are refused and change nothing."""
    replica = Replica()
    assert replica.write(b"SET", b"k", bytes(STRING_BYTES_MAX + 1)) == OK
    for command in (
        b"APPEND k x|SETRANGE k 0 x|COPY k new|RENAME k new|RENAMENX k new|MOVE k 1|EXPIRE k 9|GETEX k EX 9"
    ).split(b"|"):
        assert replica.write(*command.split()) == STRING_TOO_LONG, command
    assert replica.read(b"EXISTS", b"new") == 0
    assert replica.read(b"STRLEN", b"k") == STRING_BYTES_MAX + 1
    assert replica.write(b"SET", b"k", b"v") == OK
    assert replica.write(b"DEL", b"k") == 1


def test_msetnx_ends_if_its_keys_do_not_fit_into_the_cache() -> None:
    """It loaded its keys twice. Each pause of the second pass restarted it, forever and on every node."""
    replica = Replica(cache_bytes_max=1)
    entry_id = replica.next_id()
    batch = Batch(1, [Run(0, [[b"MSETNX", *[b"%d" % number for number in range(20_000)]]])])
    parts = (replica.machine.apply(entry_id, batch, is_time_up=lambda: True) for _ in range(30))
    assert next(filter(None, parts), None) == [1]


def test_rows_can_be_stored_between_two_long_commands() -> None:
    """The last step of one went on into the next, so all pauses of the entry were within commands."""
    replica = Replica(cache_bytes_max=1)
    entry_id, batch = replica.next_id(), Batch(1, [Run(0, [[b"DEL", *[b"%d" % n for n in range(1100)]]] * 5)])
    commits_count = 0
    while not replica.machine.applied_index:
        replica.machine.apply(entry_id, batch, is_time_up=lambda: True)
        commits_count += not replica.machine.is_in_command
    assert commits_count == 5


@pytest.mark.parametrize("name", [b"MGET", b"EXISTS"])
def test_long_keys_are_looked_up_in_several_steps(name: bytes) -> None:
    """Only values counted as work, so 40 missing keys of 8 MB blocked a node for 1.7 s."""
    replica, args = Replica(), [name, *(bytes([number]) * (2 << 20) for number in range(6))]
    reply = replica.machine.read(replica.commands.resolve(args), args, db=0, clock_ms=0)
    assert isinstance(reply, Sliced)
    assert len([*reply.steps()]) >= 4
