"""Authentication failures and administrative commands are logged, redacted and rate-limited."""

import logging

import pytest

from raftkv.server.core.clients import audit
from tests.support.driven.cluster import Client, Node, single_node, three_nodes


@pytest.fixture
def node(caplog: pytest.LogCaptureFixture) -> Node:
    caplog.set_level(logging.INFO, logger=audit.log.name)
    return single_node()


def logged(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the new lines."""
    lines = [record.message for record in caplog.records if record.name == audit.log.name]
    caplog.clear()
    return lines


def client_at(node: Node, address: str) -> Client:
    client = node.connect()
    client.pretend_address(address)
    return client


def test_authentication_failures_are_logged_every_five_seconds_per_host(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    node.set(requirepass="right")
    client_at(node, "10.0.0.1:1").ask("AUTH wrong", "AUTH wrong", "AUTH right")
    client_at(node, "10.0.0.1:2").ask("HELLO 3 AUTH default wrong")
    client_at(node, "10.0.0.2:1").ask("AUTH right default")
    node.clock.advance(5000)
    client_at(node, "10.0.0.1:3").ask("HELLO 3 AUTH default wrong")
    assert logged(caplog) == [
        "failed login from 10.0.0.1:1 as user default",
        "failed login from 10.0.0.2:1 as an unknown user",
        "failed login from 10.0.0.1:3 as user default (2 more from this host suppressed)",
    ]


@pytest.mark.parametrize("is_at_leader", [True, False])
@pytest.mark.parametrize(
    "texts",
    [
        ["SET a 1", "EVAL redis.call('FLUSHALL') 0", "SET b 1"],
        ["FCALL wipe 0"],
        ["MULTI", "SET a 1", "FCALL wipe 0", "EXEC"],
        ["HELLO 3", "CLIENT TRACKING ON", "EVAL redis.call('GET','a');redis.call('FLUSHALL') 0"],
    ],
)
def test_a_script_that_destroys_data_is_logged_with_its_client(
    caplog: pytest.LogCaptureFixture, texts: list[str], is_at_leader: bool
) -> None:
    caplog.set_level(logging.INFO, logger=audit.log.name)
    cluster = three_nodes()
    node = cluster[1 if is_at_leader else 2]
    before, client, after = (node.connect_standalone() for _ in range(3))
    code = b"#!lua name=l\nredis.register_function('wipe', function() redis.call('FLUSHALL') end)"
    assert before.ask([b"FUNCTION", b"LOAD", code]) == [b"l"]
    client.pretend_address("10.0.0.1:1")
    before.send("INCR n")
    client.send(*texts)
    after.ask("INCR n")
    assert logged(caplog) == [
        "a script of user default called FLUSHALL",
        "user default at 10.0.0.1:1 ran a script that called FLUSHALL",
    ]


def test_the_leader_logs_the_database_that_a_script_flushes(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    node.connect_standalone().ask("SELECT 2", "EVAL redis.call('SELECT',3);redis.call('FLUSHDB') 0")
    assert logged(caplog)[0] == "a script of user default called FLUSHDB in database 3"


def test_a_change_of_a_feed_names_its_database(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    client = node.connect_standalone()
    assert client.ask("SELECT 3", "RAFT FEED CREATE f", "TYPE f")[-1] == b"stream"
    client.ask("RAFT FEED DROP f")
    assert [line.partition(" sent ")[2] for line in logged(caplog)] == [
        "RAFT FEED CREATE f in database 3",
        "RAFT FEED DROP f in database 3",
    ]


def test_many_hosts_do_not_flood_the_log(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    for number in range(1000):
        node.server.note_failed_login(f"[2001:db8::{number}]:1", None)
    assert len(logged(caplog)) == 20
    node.clock.advance(5000)
    node.server.note_failed_login("h:1", None)
    assert logged(caplog) == ["failed login from h:1 as an unknown user (980 similar lines omitted)"]


@pytest.mark.parametrize(
    ("sent", "shown"),
    [
        ("config set timeout 5 RequirePass s3cret", "CONFIG SET timeout 5 RequirePass (redacted)"),
        (f"ACL SETUSER ann on >s3cret #{'a' * 64} ~a:*", "ACL SETUSER ann on >(redacted) #(redacted) ~a:*"),
        ("ACL LOG reset", "ACL LOG reset"),
        ("CLIENT PAUSE 0", "CLIENT PAUSE 0"),
        ("RAFT SNAPSHOT", "RAFT SNAPSHOT"),
        ("SHUTDOWN", "SHUTDOWN"),
        ("ACL DELUSER" + " name" * 200, ("ACL DELUSER" + " name" * 200)[:512] + " (truncated)"),
    ],
    ids=lambda text: text[:16],
)
def test_a_change_is_logged(node: Node, caplog: pytest.LogCaptureFixture, sent: str, shown: str) -> None:
    client_at(node, "127.0.0.1:9").ask(sent)
    assert logged(caplog) == [f"user default at 127.0.0.1:9 sent {shown}"]


def test_changes_in_a_transaction_are_logged_once(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    client_at(node, "127.0.0.1:9").ask("MULTI", "ACL SETUSER ann >s3cret", "CONFIG RESETSTAT", "EXEC")
    assert logged(caplog) == [
        "user default at 127.0.0.1:9 queued ACL SETUSER ann >(redacted)",
        "user default at 127.0.0.1:9 sent CONFIG RESETSTAT",
    ]


def test_reads_and_rejected_commands_are_not_logged(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    """A rejected command may have a password in any place."""
    node.ask("INFO", "CONFIG GET *", "SLOWLOG GET", "RAFT INFO", "ACL LOG", "ACL LOG 1", "CLIENT LIST")
    node.ask("CONFIG SET requirepas s3cret", "ACL SETUSER ann s3cret", "REPLICAOF h 1")
    session, args = node.connect().connection.session, b"RAFT BACKUP READ id file 0 1".split()
    node.clients.context.audit.on_command(session, node.server.commands.resolve(args), args)
    assert logged(caplog) == []


def test_the_begin_and_end_of_an_import_are_logged_but_not_its_data(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    steps = ("BEGIN id dump.rdb", "APPLY id all  1 3 SET a s3cret", "STATE", "END id")
    client_at(node, "127.0.0.1:9").ask(*(f"RAFT IMPORT {step}".encode().split(b" ") for step in steps))
    assert logged(caplog) == [
        "user default at 127.0.0.1:9 sent RAFT IMPORT BEGIN id dump.rdb",
        "user default at 127.0.0.1:9 sent RAFT IMPORT END id",
    ]


def test_changes_of_shards_are_logged_but_not_the_rows_of_a_repair(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    node.ask("RAFT SHARD INIT")
    name = node.ask("CLUSTER MYID")[0].decode()
    step = '{"type":"Fence","shard_list":[1],"is_restored":false,"other":"s3cret"}'
    node.set(slowlog_log_slower_than=0)
    logged(caplog)
    changes = ["RAFT SHARD REMOVE 2", "RAFT SHARD MOVE 2 0 0", f"CLUSTER SETSLOT 0 NODE {name}"]
    changes += [f"CLUSTER MIGRATESLOTS SLOTSRANGE 0 0 NODE {name}", "RAFT SHARD SHARED"]
    reads = "RAFT SHARDS", "RAFT SHARD SURVEY", "CLUSTER GETSLOTMIGRATIONS"
    for request in (*changes, *reads):  # some are not answered yet
        node.ask(request)
    node.ask([b"RAFT", b"SHARD", b"REPAIR", step.encode()])
    shown = [line.partition(" sent ")[2] for line in logged(caplog)]
    assert shown == [*changes, "RAFT SHARD REPAIR (redacted)"]
    assert "s3cret" not in str(node.ask("SLOWLOG GET -1"))


def test_a_flood_of_one_command_does_not_hide_another(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    client = client_at(node, "127.0.0.1:9")
    client.ask(*["SLOWLOG RESET"] * 150, "CONFIG RESETSTAT")
    assert [line.partition("sent ")[2] for line in logged(caplog)] == [
        *["SLOWLOG RESET"] * 100,
        "CONFIG RESETSTAT",
    ]
    node.clock.advance(60_000)
    node.cluster.run(20)
    client.ask("SLOWLOG RESET")
    assert logged(caplog) == ["user default at 127.0.0.1:9 sent SLOWLOG RESET (50 similar lines omitted)"]


@pytest.mark.parametrize(
    ("texts", "shown"),
    [
        (["flushall"], "sent FLUSHALL"),
        (["SET a 1", "FLUSHDB async", "SET b 1"], "sent FLUSHDB async in database 0"),
        (["SELECT 3", "FLUSHDB", "SELECT 4"], "sent FLUSHDB in database 3"),
        (["SELECT 3", "ONCE id 100 FLUSHDB"], "sent FLUSHDB in database 3"),
        (["MULTI", "SELECT 3", "FLUSHDB", "SELECT 4", "EXEC"], "queued FLUSHDB in database 3"),
        (["SELECT 3", "MULTI", "SELECT 99", "FLUSHDB", "EXEC"], "queued FLUSHDB in database 3"),
        (["MULTI", "SET a 1", "FLUSHALL", "EXEC"], "queued FLUSHALL"),
        (["WATCH a", "MULTI", "FLUSHDB", "EXEC"], "queued FLUSHDB in database 0"),
        (["ONCE id 100 FLUSHALL"], "sent FLUSHALL"),
        (["SWAPDB 0 1"], "sent SWAPDB 0 1"),
        (["SELECT 3", "FT.DROPINDEX i DD"], "sent FT.DROPINDEX i DD in database 3"),
        (["FUNCTION FLUSH"], "sent FUNCTION FLUSH"),
        (["FUNCTION RESTORE code FLUSH"], "sent FUNCTION RESTORE (redacted) FLUSH"),
        (["MULTI", "FLUSHALL", "DISCARD", "DEL a", "ONCE id 100 DEL a"], None),
    ],
)
def test_commands_that_destroy_data_are_logged(
    node: Node, caplog: pytest.LogCaptureFixture, texts: list[str], shown: str | None
) -> None:
    client = node.connect_standalone()
    client.pretend_address("10.0.0.1:1")
    client.ask(*texts)
    assert logged(caplog) == ([f"user default at 10.0.0.1:1 {shown}"] if shown else [])
