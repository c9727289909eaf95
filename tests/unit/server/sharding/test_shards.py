"""A sharded cluster as clients and operators see it: the slot map, redirects, migrations and errors."""

import json
from collections.abc import Callable

import pytest

from raftkv.engine.storage.errors import DataDirRefused
from raftkv.engine.storage.space import DiskUsage
from raftkv.engine.version import newest_cluster_version
from raftkv.server.core.checks import NO_TABLE, ONLY_FIRST_SHARD
from raftkv.server.core.keyspace.slots import slot_of
from raftkv.server.core.resp.replies import Reply
from raftkv.server.core.session.session import Session
from raftkv.server.sharding.state import chunks
from raftkv.server.sharding.writer import StepWriter
from tests.support.driven.cluster import Cluster, single_node
from tests.support.driven.shards import Gate, Shards, texts

SLOT = slot_of(b"t")
MOVED_TO_2 = f"MOVED {SLOT} 127.0.0.1:7201"


@pytest.mark.slow
def test_every_type_moves_with_its_expiries_and_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 20_000)
    shards = Shards(nodes_count=1)
    many = [f"element{number}" for number in range(1500)]
    replies = shards.ask(
        1,
        "SET {t}string 1 EX 1000",
        "SETRANGE {t}long 0 " + "x" * 50_000,
        "HSET {t}hash " + " ".join(f"{each} 1" for each in many),
        "HEXPIRE {t}hash 1000 FIELDS 1 element7",
        "HPEXPIRE {t}hash 1500 FIELDS 1 element8",
        "RPUSH {t}list " + " ".join(many),
        "SADD {t}set " + " ".join(many),
        "ZADD {t}zset " + " ".join(f"1 {each}" for each in many),
        "XADD {t}stream 1-1 a b",
        "XGROUP CREATE {t}stream group 0",
        "XREADGROUP GROUP group reader STREAMS {t}stream >",
        'JSON.SET {t}json $ {"a":[1]}',
        "ONCE {t}once 60000 INCR {t}counter",
        "SET {t}brief 1 PX 1500",
        "SET stays 1",
    )
    assert not any(isinstance(reply, str) for reply in replies)
    names = ("string", "long", "hash", "list", "set", "zset", "stream", "json")
    reads = [f"{command} {{t}}{name}" for name in names for command in ("DUMP", "PEXPIRETIME")]
    reads += ["XPENDING {t}stream group", "ONCE {t}once 60000 INCR {t}counter", "GET {t}counter"]
    before = shards.ask(1, *reads)
    shards.move("t", 1, 2)
    assert shards.ask(2, *reads) == before
    shards.run(1500)
    assert shards.ask(2, "DBSIZE", "HLEN {t}hash") == [len(names) + 2, len(many) - 1]
    assert shards.ask(1, "DBSIZE") == [1]
    shards.assert_clean()


@pytest.mark.slow
def test_all_nodes_show_the_same_map_without_gaps() -> None:
    shards = Shards(3)
    shards.move("t", 1, 3)
    shards.run(300)
    nodes = [node for cluster in shards.clusters for node in cluster.nodes.values()]
    maps = [node.ask("CLUSTER SLOTS")[0] for node in nodes]
    assert maps == [maps[0]] * 9
    assert [(first, last, master[1], len(replicas)) for first, last, master, *replicas in maps[0]] == [
        (0, SLOT - 1, 7101, 2),
        (SLOT, SLOT, 7301, 2),
        (SLOT + 1, 16383, 7101, 2),
    ]
    lines, info, listed = shards[2][2].ask("CLUSTER NODES", "CLUSTER INFO", "CLUSTER SHARDS")
    masters = [line.split()[8:] for line in lines.decode().splitlines() if "master" in line]
    assert masters == [[f"0-{SLOT - 1}", f"{SLOT + 1}-16383"], [], [str(SLOT)]]
    assert lines.count(b"myself") == 1
    assert {b"cluster_state:ok", b"cluster_known_nodes:9", b"cluster_size:2"} <= set(info.split())
    assert [shard[1] for shard in listed] == [[0, SLOT - 1, SLOT + 1, 16383], [], [SLOT, SLOT]]
    for node in shards[2].nodes.values():
        assert texts(node.ask("GET t", "SET t 1")) == [f"MOVED {SLOT} 127.0.0.1:7301"] * 2

    shards[3][2].ask("CLUSTER FAILOVER")
    shards.run(300)
    assert texts(shards[1][3].ask("GET t")) == [f"MOVED {SLOT} 127.0.0.1:7302"]


def test_slots_move_and_nodes_restart_while_shard_1_is_down() -> None:
    shards = Shards(3, nodes_count=1)
    shards.ask(1, "SET t 1")
    shards.move("t", 1, 2)
    shards[1][1].is_stopped = True
    shards[2][1].flush()
    shards[2].restart(1)
    shards.start_move("t", 2, 3, "IGNORECLOCKS")  # the clock of a driven node jumps at a restart
    assert shards.end_move(2) == ""
    assert shards.ask(3, "GET t") == [b"1"]
    assert shards.ask(2, "GET other") == [f"MOVED {slot_of(b'other')} 127.0.0.1:7101"]


def test_requests_for_a_released_slot_wait_for_its_new_owner_and_then_give_up() -> None:
    shards = Shards(nodes_count=1, leader_wait_ms=1000)
    gate = Gate(shards, 1)
    shards.start_move("t", 1, 2)
    gate.let_pass(holds_last=True)
    requests = "INCR t", "GET t", "WATCH t", "BLPOP t 0", "EVAL_RO return(1) 1 t"
    early = shards.leader(1).connect()
    assert early.ask("GET t") == []
    shards.run(1100)
    assert texts(early.replies()) == [
        "TRYAGAIN the slot is being migrated to another shard, no changes were made"
    ]
    clients = [shards.leader(1).connect() for _ in requests]
    for client, request in zip(clients, requests, strict=True):
        assert client.ask(request, "PING") == []
    assert shards.ask(1, "INCR other") == [1]
    gate.let_pass()
    assert [texts(client.replies()) for client in clients] == [[MOVED_TO_2, b"PONG"]] * len(requests)


def test_a_release_redirects_blocked_clients_and_invalidates_cached_keys() -> None:
    shards = Shards()
    popper, reader, other, caching = (shards[1][node_id].connect() for node_id in (1, 2, 1, 1))
    popper.ask("BLPOP t 0")
    reader.ask("READONLY", "XREAD BLOCK 0 STREAMS {t}stream $")
    other.ask("BLPOP other 0")
    caching.ask("HELLO 3", "CLIENT TRACKING ON", "GET t")
    shards.move("t", 1, 2)
    shards.run(300)
    assert texts(popper.replies() + reader.replies()) == [MOVED_TO_2] * 2
    assert caching.replies() == [[b"invalidate", [b"t"]]]
    shards.ask(1, "RPUSH other a")
    assert other.replies() == [[b"other", b"a"]]


def fill_disk(shards: Shards) -> None:
    shards[2][1].disk_usage = DiskUsage(free_bytes=1 << 20, disk_bytes=200 << 30)
    shards.run_until(lambda: shards[2][1].group.writes.disk_pressure)


def set_clock(shards: Shards) -> None:
    shards[2][1].clock.wall_offset_ms += 5000


def cut_off(shards: Shards) -> None:
    shards[2][1].shard_links.is_cut = True


def upgrade(shards: Shards) -> None:
    shards[2][1].executor.cluster_version += 1


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (fill_disk, "shard 2 rejected the slots: it is low on disk space"),
        (lambda shards: shards[2][1].set(maxmemory=1000), "its data would exceed maxmemory"),
        (set_clock, "clock skew between shards 1 and 2 is 5.0 s"),
        (cut_off, "failed to send slots to shard 2: Connection refused"),
        (upgrade, f"its cluster version is {newest_cluster_version() + 1}, not {newest_cluster_version()}"),
    ],
)
def test_a_migration_to_an_unfit_shard_is_canceled_with_the_reason(
    spoil: Callable[[Shards], None], reason: str
) -> None:
    shards = Shards(nodes_count=1)
    shards.ask(1, "SET t " + "x" * 2000)
    spoil(shards)
    shards.start_move("t", 1, 2)
    assert reason in shards.end_move(1)
    assert shards.ask(1, "STRLEN t") == [2000]


def test_a_wrong_clock_can_be_ignored() -> None:
    shards = Shards(nodes_count=1)
    set_clock(shards)
    shards.start_move("t", 1, 2, "IGNORECLOCKS")
    assert shards.end_move(1) == ""


def _chunk_in_flight_for_100_ms(monkeypatch: pytest.MonkeyPatch, *, idle: list[int]) -> tuple[Shards, Gate]:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1)
    shards = Shards(nodes_count=1, move_share_percent=20)
    shards.ask(1, "MSET {t}a 1 {t}b 1 {t}c 1")
    for number in idle:  # otherwise, a driven clock counts all time as CPU time
        monkeypatch.setattr(shards[number][1].clock, "cpu_ns", lambda: 0)
    shards.run(100)
    gate = Gate(shards, 1)
    shards.start_move("t", 1, 2)
    shards.run(100)
    return shards, gate


@pytest.mark.parametrize("idle", [[1], [2]], ids=["target", "source"])
def test_a_saturated_leader_causes_a_pause_of_four_round_trips(
    monkeypatch: pytest.MonkeyPatch, idle: list[int]
) -> None:
    shards, gate = _chunk_in_flight_for_100_ms(monkeypatch, idle=idle)
    gate.let_pass()
    shards.run(250)
    assert len(gate.passed) == 1
    shards.run(200)
    assert shards.owns(2, "t")


def test_a_migration_between_idle_leaders_never_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    shards, gate = _chunk_in_flight_for_100_ms(monkeypatch, idle=[1, 2])
    gate.let_pass()
    assert shards.owns(2, "t")


@pytest.mark.parametrize(
    ("request_text", "reason"),
    [
        ("EVAL return(redis.call('SELECT','1')) 1 key", "not allowed in cluster mode"),
        ("RAFT SHARD MOVE 1 0 5", "shard 1 already owns these slots"),
        ("RAFT SHARD MOVE 9 0 5", "shard 9 not found in the slot table of shard 1"),
        ("RAFT SHARD MOVE 2 5 0", "is greater than end slot"),
        ("RAFT SHARD MOVE 2 5", "syntax error"),
        ("\x00shard step", "unknown command"),
    ],
)
def test_a_shard_rejects_unsupported_commands(request_text: str, reason: str) -> None:
    assert reason in Shards(nodes_count=1).ask(1, request_text)[0]


def test_a_script_without_keys_can_select_another_database_only_in_shard_1() -> None:
    shards = Shards(nodes_count=1)
    script = "EVAL return(redis.call('SELECT','1')) 0"
    assert shards.ask(1, script) == [b"OK"]
    assert "not allowed in cluster mode" in shards.ask(2, script)[0]


def test_the_standalone_port_rejects_database_0_after_init() -> None:
    node = single_node()
    client = node.connect_standalone()
    client.send("RAFT SHARD INIT")
    node.cluster.run(20)
    assert client.replies() == [b"OK"]
    for requests in (["GET a"], ["SET a 1"], ["set a 1", "set b 1"], ["SCAN 0"], ["BLPOP a 0"], ["FLUSHDB"]):
        assert all("database 0 is sharded" in reply for reply in texts(client.ask(*requests))), requests
    assert node.ask("SET a 1", "GET a") == [b"OK", b"1"]


def test_standalone_and_sentinel_ports_of_another_shard_name_shard_1(
    caplog: pytest.LogCaptureFixture,
) -> None:
    shards = Shards(nodes_count=1, with_sentinel=True)
    node = shards.leader(2)
    assert caplog.text.count("only shard 1 serves standalone and Sentinel clients") == 1
    refusal = "ERR this node is not in shard 1; standalone and Sentinel clients must connect to shard 1"
    assert texts(node.connect_standalone().ask("PING", "SELECT 1", "SET a 1", "FLUSHALL")) == [refusal] * 4
    assert texts(node.connect_sentinel().ask("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster")) == [refusal]
    assert shards.leader(1).connect_standalone().ask("PING") == [b"PONG"]
    shards.move("t", 1, 2)
    assert "standalone" not in shards.ask(2, "DEL a b")[0]


@pytest.mark.parametrize("setting", [0, 1, 3])
def test_a_node_that_joins_belongs_to_the_shard_of_its_group(
    setting: int, caplog: pytest.LogCaptureFixture
) -> None:
    shards = Shards(nodes_count=1, with_sentinel=True)
    shards.move("t", 1, 2)
    first_shard = "127.0.0.1:7101" if setting else ""
    shards[2][1].admission.is_initial_member = False  # the joining node gets this node's settings
    shards[2][1].set(shard=setting, first_shard=first_shard)
    shards[2].tell_addresses()
    shards[2].add_joining_node(7202)
    shards[2].cut.add((1, 2))
    shards[2][1].connect().send("RAFT ADD 127.0.0.1 7202")
    shards[2].run_until(lambda: 2 in shards[2].nodes)
    joiner = shards[2][2]
    early = joiner.connect_standalone()
    shards.heal()
    shards.run_until(lambda: 2 in joiner.core.committed_membership.voters)
    assert early.connection.session.is_closing
    assert "not in shard 1" in texts(joiner.connect_standalone().ask("PING"))[0]
    assert (f"the shard setting is {setting}" in caplog.text) == (setting != 0)
    assert shards.ask(2, "RAFT TRANSFER 2") == [2]
    assert shards.ask(2, "SET t 1") == [b"OK"]
    shards.move("t", 2, 1)


def test_a_write_does_not_inherit_the_port_of_another_client_in_its_log_entry() -> None:
    leader = Shards(nodes_count=1).leader(1)
    standalone, client = leader.connect_standalone(), leader.connect()
    standalone.ask("SELECT 1")
    standalone.send("SET a 1")
    assert client.ask("SET t 1") == [b"OK"]


def test_another_shard_stores_nothing_for_a_standalone_client() -> None:
    """A joining node may forward such a write before it has its shard number. No client could read it."""
    shards = Shards(nodes_count=1)
    leader = shards.leader(2)
    session = Session(0, leader.connect().connection.session.node, db=1, is_standalone=True)
    replies: list[Reply] = []
    writer = StepWriter(leader.group, leader.loop, session)
    writer.submit_command([b"SET", b"a", b"1"], session.context, replies.append)
    shards.run_until(lambda: bool(replies))
    assert replies == [ONLY_FIRST_SHARD]


def test_an_initial_member_rejects_the_directory_of_another_shard() -> None:
    shards = Shards(nodes_count=1)
    node = shards.leader(2)
    node.set(shard=3)
    with pytest.raises(DataDirRefused, match="it belongs to shard 2, but the shard setting is 3"):
        node.server.shards.on_table_stored()


def test_a_shard_that_starts_before_init_says_so(caplog: pytest.LogCaptureFixture) -> None:
    shards = Shards(nodes_count=1, is_initialized=False)
    shards.run_until(lambda: "run `raftkv shard init`" in caplog.text, 30_000)
    assert json.loads(shards.ask(2, "RAFT SHARD INITSTATE")[0])["shard"] == 2


def test_a_group_that_was_started_as_shard_1_serves_nothing_before_init() -> None:
    replies = texts(single_node(shard=1).ask("SET a 1", "GET a"))
    assert replies == [NO_TABLE.text] * 2


def test_the_number_of_a_shard_is_not_given_to_another_group(caplog: pytest.LogCaptureFixture) -> None:
    shards = Shards(nodes_count=1)
    twin = Cluster(1, group=3, shard=2, first_shard="127.0.0.1:7101")
    twin.neighbors = shards.clusters
    twin.elect(1)
    shards.clusters.append(twin)
    shards.run_until(lambda: "shard 2 is registered to another Raft group" in caplog.text, 30_000)
    own = json.loads(twin[1].ask("RAFT SHARDS")[0])["shards"][1]
    assert (
        "another Raft group is registered with this shard number; choose a new number, or run"
        in own["failure"]
    )
    state = json.loads(shards.ask(1, "RAFT SHARDS")[0])
    assert [shard["nodes"] for shard in state["shards"]] == [[["127.0.0.1", 7101]], [["127.0.0.1", 7201]]]


def test_a_node_without_a_leader_still_lists_the_slots() -> None:
    shards = Shards()
    node = shards[1][2]
    shards[1].isolate(2)
    shards[1].run_until(lambda: not node.group.leader_id)
    assert [type(reply) for reply in node.ask("CLUSTER SLOTS")] == [list]
