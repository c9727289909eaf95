"""Reads recorded, corrupt and malicious RDB files."""

from __future__ import annotations

import io
import re
import subprocess
from pathlib import Path
from random import Random

import pytest

from raftkv.admin.connection import AdminError
from raftkv.migrate.batches import Step, StreamParser, arguments_of, batches, snapshot_steps
from raftkv.server.core.resp.replies import OK, Error
from raftkv.server.rdb import file_reader
from raftkv.server.rdb.encoding import checksum_of
from raftkv.server.rdb.file_reader import CorruptFile, Limits, RdbReader
from tests.integration.cli.migrate.samples import EXPIRING_FIELDS, LATE_MS, LIBRARY, write
from tests.support.contents import content
from tests.support.driven.cluster import single_node
from tests.support.effort import seeds
from tests.support.executor import Replica, check_rows
from tests.support.programs import running_redis
from tests.support.wire import packed
from tests.unit.server.rdb.payloads import PAYLOADS, WRITES, bomb

_START = Step([], 0, 0, 0, 0)
_STRING_BYTES_MAX = 1 << 20


def file_of(*records: bytes, header: bytes = b"REDIS0014") -> bytes:
    data = header + b"".join(records) + b"\xff"
    return data + checksum_of(data)


def steps_of(data: bytes, last: Step = _START, blockers: list[str] | None = None) -> list[Step]:
    reader = RdbReader(io.BytesIO(data), "dump.rdb", Limits(_STRING_BYTES_MAX, 80 << 20))
    list(reader.verify())
    noted = [] if blockers is None else blockers
    return list(snapshot_steps(reader, last, has_functions=True, on_blocker=noted.append, on_rounding=print))


def apply_command(batch: list[Step], number: int) -> list[bytes]:
    words = [b"%d" % word if isinstance(word, int) else word for word in arguments_of(batch)]
    return [b"RAFT", b"IMPORT", b"APPLY", b"id", b"%d" % number, b"", b"done", *words]


@pytest.fixture(scope="module", params=["redis-server-8.8", "valkey-server"])
def saved(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> bytes:
    """A small file with all types."""
    directory = tmp_path_factory.mktemp("saved")
    more = [*EXPIRING_FIELDS, f"HPEXPIREAT table {LATE_MS} FIELDS 1 a", ("FUNCTION", "LOAD", LIBRARY)]
    with running_redis(directory, program=request.param) as port:
        write(port, [*(line.split() for line in WRITES), *more, "SELECT 2", "SET a b PX 999999", "SAVE"])
    return (directory / "dump.rdb").read_bytes()


@pytest.mark.parametrize("command_bytes", [8, file_reader.COMMAND_BYTES])
def test_every_encoding_of_redis_6_and_7_is_read(monkeypatch: pytest.MonkeyPatch, command_bytes: int) -> None:
    """With tiny commands, every value is written in chunks."""
    monkeypatch.setattr(file_reader, "COMMAND_BYTES", command_bytes)
    client = single_node().connect_standalone()
    client.ask("RAFT IMPORT BEGIN id dump.rdb")
    assert client.ask(
        apply_command([_START._replace(command=line.encode().split()) for line in WRITES], 0)
    ) == [b"OK"]

    def call(*args: bytes) -> object:
        return client.ask(list(args))[0]

    for number, (key, payload) in enumerate(PAYLOADS, 1):
        steps = steps_of(file_of(payload[:1], b"\4copy", payload[1:-10]))
        assert call(*apply_command(steps, number)) == b"OK"
        assert content(call, b"copy") == content(call, key)
        assert str(call(b"XPENDING", b"copy", b"g")) == str(call(b"XPENDING", key, b"g"))


def test_the_oldest_files_are_read() -> None:
    data = b"REDIS0003\xfe\1\xfd\2\0\0\0\3\1z\2\1a\x031.5\1b\xff\x09\1h\x09\1\1a\1\2x..\xff\xff"
    assert [(step.db, b" ".join(step.command)) for step in steps_of(data)[:-1]] == [
        *((1, b"DEL z"), (1, b"ZADD z 1.5 a -inf b"), (1, b"PEXPIREAT z 2000")),
        *((1, b"DEL h"), (1, b"HSET h a x")),
    ]


def test_the_data_of_any_module_is_skipped() -> None:
    module = b"\x81" + bytes.fromhex("3016e5a2898bc404")
    items = b"\1\5\2\x40\xff\3" + bytes(4) + b"\4" + bytes(8) + b"\5\2ab\0"
    data = file_of(b"\xf7" + module + items, b"\7\1b" + module + items, b"\xf3\1meta" + items, b"\0\1k\1v")
    blockers: list[str] = []
    assert [step.command for step in steps_of(data, blockers=blockers)] == [[b"SET", b"k", b"v"], []]
    assert blockers == [
        "cannot import key 'b' (database 0, offset 9): raftkv does not support module type MBbloomLx"
    ]


def test_a_json_document_is_imported() -> None:
    replica = Replica()
    replica.write(b"JSON.SET", b"k", b"$", b'{"a":[1,"b"]}')
    payload = replica.read(b"DUMP", b"k")
    assert isinstance(payload, bytes)
    replica.write(b"DEL", b"k")
    replica.write(b"RAFT", b"IMPORT", b"BEGIN", b"id", b"dump.rdb")
    assert replica.write(*apply_command(steps_of(file_of(payload[:1], b"\4copy", payload[1:-10])), 0)) == OK
    assert replica.read(b"JSON.GET", b"copy") == b'{"a":[1,"b"]}'


@pytest.mark.needs_tool("redis-server", "redis-cli")
def test_the_standard_output_of_redis_cli_is_read_but_no_append_only_file(tmp_path: Path) -> None:
    with running_redis(tmp_path, "--repl-diskless-sync-delay", "0") as port:
        write(port, ["SET a text"])
        data = subprocess.check_output(["redis-cli", "-p", str(port), "--rdb", "-"])
    assert [step.command for step in steps_of(data)] == [[b"SET", b"a", b"text"], []]
    with pytest.raises(CorruptFile, match="checksum mismatch"):
        steps_of(data.replace(b"text", b"test"))
    commands = packed([("SET", "b", b"\xff" + b"0" * 48)])
    for rest in (commands, commands[:40], commands[:-2]):
        with pytest.raises(CorruptFile, match="possibly an append-only file"):
            steps_of(file_of() + rest)


def test_hostile_lengths_allocate_nothing() -> None:
    endless = b"\x81" + b"\xff" * 8
    for value in (b"\0\1k" + endless, b"\2\1k" + endless, b"\x15\1k" + endless, b"\0\1k" + bomb(1000, 10)):
        with pytest.raises(CorruptFile, match=r"at offset \d+, in key 'k'"):
            steps_of(file_of(value))
    blockers: list[str] = []
    steps_of(file_of(b"\0\1k" + bomb(1, 1 << 31)), blockers=blockers)
    assert "a string of 2147483648 bytes" in blockers[0]


@pytest.mark.needs_tool("redis-server-8.8", "valkey-server")
def test_a_file_resumes_after_any_step(monkeypatch: pytest.MonkeyPatch, saved: bytes) -> None:
    monkeypatch.setattr(file_reader, "COMMAND_BYTES", 8)
    steps = steps_of(saved)
    for count, last in enumerate(steps[:-1], 1):
        assert steps_of(saved, last) == steps[count:]


def test_a_stream_resumes_after_any_step_and_holds_back_open_transactions() -> None:
    def parser_after(last: Step) -> StreamParser:
        return StreamParser(last, _STRING_BYTES_MAX, has_functions=True, is_alone=True)

    data = packed(["SELECT 3", ("SADD", "s", *range(2500)), "PING", "MULTI", "INCR a", "INCR b", "EXEC"])
    steps = parser_after(_START).feed(data)
    assert [len(step.command) for step in steps] == [0, 1002, 1002, 502, 0, 0, 2, 2, 0]
    assert (steps[-1].offset, steps[-1].db) == (len(data), 3)
    assert parser_after(_START).feed(data[:-1]) == steps[:5]
    for count, last in enumerate(steps, 1):
        assert [step[:4] for step in parser_after(last).feed(data[last.offset :])] == [
            step[:4] for step in steps[count:]
        ]
    for garbage in (b"?\r\n", b":1\r\n", b"*0\r\n", b"*1\r\n:1\r\n", packed(["SELECT x"])):
        with pytest.raises(AdminError, match="invalid at offset"):
            parser_after(_START).feed(garbage)


@pytest.mark.needs_tool("redis-server-8.8", "valkey-server")
def test_every_truncation_and_every_changed_byte_is_found(saved: bytes) -> None:
    with_key_count = 0
    for offset in range(len(saved)):
        for data in (saved[:offset], saved[:offset] + bytes([saved[offset] ^ 4]) + saved[offset + 1 :]):
            with pytest.raises(CorruptFile, match=r"failed to read dump\.rdb at offset \d+") as failure:
                steps_of(data)
            with_key_count += " key " in str(failure.value)
    assert with_key_count > 1.5 * len(saved)  # the others are before the first key


@pytest.mark.needs_tool("redis-server-8.8", "valkey-server")
@pytest.mark.parametrize("seed", seeds(2))
def test_a_hostile_file_is_rejected_or_gives_valid_rows(
    monkeypatch: pytest.MonkeyPatch, saved: bytes, seed: int
) -> None:
    """Its checksum is right, so the corruption reaches the decoders and the node."""
    if seed % 2:
        monkeypatch.setattr(file_reader, "COMMAND_BYTES", 8)
    random = Random(seed)
    outcomes = set()
    replica = Replica()
    replica.write(b"RAFT", b"IMPORT", b"BEGIN", b"id", b"dump.rdb")
    for number in range(300):
        body = bytearray(saved[9:-9])
        for _ in range(random.choice((1, 1, 3))):
            pos = random.randrange(len(body) + 1)
            byte = random.choice((0, 1, 2, 0x81, 0xFF, random.randrange(256)))
            body[pos : pos + random.choice((0, 1, 1, 1, 8))] = [byte] * random.choice((0, 1, 1, 1, 8))
        try:
            steps = steps_of(file_of(bytes(body), header=saved[:9]))
        except CorruptFile as failure:
            assert re.search(r"at offset \d+", str(failure))  # noqa: PT017 - most files don't raise
            outcomes.add("corrupt")
            continue
        for batch in batches(steps):
            reply = replica.write(*apply_command(batch, number))
            assert reply == OK or (isinstance(reply, Error) and "internal error" not in reply.text)
            outcomes.add("imported" if reply == OK else "refused")
        check_rows(replica)
    assert outcomes == {"corrupt", "imported", "refused"}
