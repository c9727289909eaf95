"""INFO, TIME, ROLE, WAIT, WAITAOF, LOLWUT."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.engine.status import LEARNER, STAGED, STRANGER, NodeStatus, SaveStatus, TransferStatus
from raftkv.raft.types import NOBODY
from raftkv.server.commands.admin.info import human_size
from raftkv.server.resp.replies import NOT_AN_INTEGER, Error, Verbatim
from raftkv.server.stats import Timing, Totals
from tests.unit.server.commands.fake_node import (
    CLUSTER_ID,
    FakeNode,
    FakeSaves,
    ask,
    node_status,
    open_session,
)

ALL_SECTIONS = [
    *("Server", "Clients", "Memory", "Persistence", "Stats", "Replication"),
    *("CPU", "Modules", "Commandstats", "Errorstats", "Latencystats", "Cluster", "Keyspace", "Raft"),
]


def info(status: NodeStatus, *sections: str) -> str:
    """Return the text of INFO on a node with this view of the cluster."""
    return info_of(FakeNode(status, keys_by_slot={5: [b"a", b"b"]}), *sections)


def info_of(node: FakeNode, *sections: str) -> str:
    """Return the text of INFO on a node."""
    reply = ask(open_session(node), "INFO", *sections)
    assert isinstance(reply, Verbatim)
    return reply.text.decode()


def fields(status: NodeStatus, section: str) -> dict[str, str]:
    """Return the fields of one section."""
    title, *lines = info(status, section).splitlines()
    assert title.lower() == f"# {section}"
    return dict(line.split(":", 1) for line in lines)


def titles(text: str) -> list[str]:
    """Return the names of the sections."""
    return [line[2:] for line in text.splitlines() if line.startswith("# ")]


@pytest.mark.parametrize("sections", [["all"], ["everything"], ["raft", "EVERYTHING"]])
def test_all_sections_are_shown(sections: list[str]) -> None:
    """redis INFO."""
    assert titles(info(node_status(), *sections)) == ALL_SECTIONS


def test_statistics_of_commands_are_shown_on_request() -> None:
    """redis INFO: these sections are not part of the default."""
    usual = [title for title in ALL_SECTIONS if title not in ("Commandstats", "Latencystats")]
    assert titles(info(node_status())) == titles(info(node_status(), "default")) == usual
    assert titles(info(node_status(), "latencystats", "commandstats")) == ["Commandstats", "Latencystats"]
    assert "Latencystats" in titles(info(node_status(), "default", "latencystats"))


def test_sections_are_shown_once_in_their_order() -> None:
    """redis 7 INFO with several sections; unknown ones are ignored."""
    assert titles(info(node_status(), "raft", "nosuch", "SERVER", "raft")) == ["Server", "Raft"]
    assert info(node_status(), "nosuch") == ""
    assert info(node_status(), "cluster", "keyspace") == (
        "# Cluster\r\ncluster_enabled:1\r\n\r\n# Keyspace\r\ndb0:keys=2,expires=1,avg_ttl=0,subexpiry=0\r\n"
    )


def test_server_section_names_the_process() -> None:
    """redis INFO server; `raftkv status` reads process_id."""
    server = fields(node_status(), "server")
    assert server["redis_version"] == "7.4.0"
    assert server["redis_mode"] == "cluster"
    assert (server["process_id"], server["tcp_port"]) == ("4242", "7001")
    assert (server["uptime_in_seconds"], server["uptime_in_days"]) == ("90000", "1")
    assert server["run_id"] == "ab" * 20
    assert (server["os"], server["config_file"]) == ("Linux", "/etc/node1.toml")


def test_sizes_are_written_for_people_too() -> None:
    """redis bytesToHuman."""
    memory = fields(node_status(), "memory")
    assert (memory["used_memory"], memory["used_memory_human"]) == (str(2 << 20), "2.00M")
    assert (memory["used_memory_rss"], memory["used_memory_rss_human"]) == (str(3 << 20), "3.00M")
    assert [human_size(size) for size in (0, 1023, 1024, 1535760)] == ["0B", "1023B", "1.00K", "1.46M"]


def test_counts_are_shown() -> None:
    """redis INFO clients, stats, persistence, errorstats, cpu."""
    status = node_status()
    assert fields(status, "clients")["connected_clients"] == "1"
    stats = fields(status, "stats")
    assert (stats["total_connections_received"], stats["total_error_replies"]) == ("7", "3")
    assert (stats["total_commands_processed"], stats["keyspace_hits"]) == ("42", "30")
    assert stats["keyspace_misses"] == "10"
    assert fields(status, "errorstats") == {"errorstat_ERR": "count=2", "errorstat_MOVED": "count=1"}
    assert fields(status, "cpu") == {"used_cpu_sys": "0.250000", "used_cpu_user": "1.500000"}


def heard(status: NodeStatus) -> NodeStatus:
    """Return the status of a node that has heard all others within an election timeout."""
    return replace(status, members=[replace(member, heard_ms_ago=499) for member in status.members])


def test_a_leader_is_a_master_with_its_replicas() -> None:
    """redis INFO replication."""
    replication = fields(heard(node_status(1)), "replication")
    assert (replication["role"], replication["connected_slaves"]) == ("master", "2")
    assert replication["slave0"] == "ip=127.0.0.1,port=7002,state=online,offset=82,lag=0"
    assert replication["master_repl_offset"] == "90"


def test_a_follower_is_a_replica_of_the_leader() -> None:
    """redis INFO replication."""
    replication = fields(node_status(2, leader_id=3), "replication")
    assert replication["role"] == "slave"
    assert (replication["master_port"], replication["master_link_status"]) == ("7003", "up")
    assert fields(node_status(2, leader_id=NOBODY), "replication")["master_link_status"] == "down"


def test_raft_section_has_redisrafts_names() -> None:
    """RedisRaft's INFO raft, which `raftkv status` reads. It lists only the other nodes."""
    node = "state=connected,voting=yes,addr=127.0.0.1"
    last = "last_conn_secs=-1,conn_errors=0,conn_oks=0"
    assert fields(node_status(2, leader_id=3), "raft") == {
        "raft_cluster_id": CLUSTER_ID.hex(),
        "raft_node_id": "2",
        "raft_state": "up",
        "raft_role": "follower",
        "raft_is_voting": "yes",
        "raft_leader_id": "3",
        "raft_current_term": "4",
        "raft_num_nodes": "3",
        "raft_num_voting_nodes": "3",
        "raft_voters": "1,2,3",
        "raft_learners": "",
        "raft_node1": f"id=1,{node},port=7001,{last}",
        "raft_node3": f"id=3,{node},port=7003,{last}",
        "raft_log_entries": "100",
        "raft_current_index": "100",
        "raft_commit_index": "90",
        "raft_last_applied_index": "90",
        "raft_persisted_index": "95",
        "raft_commit_stalled": "0",
        "raft_disk": "ok",
        "raft_cluster_secret": "none",
        "raft_tls_cluster": "no",
        "raft_plain_links": "0",
        "raft_cluster_version": "1",
        "raft_cluster_version_held_back_by": "",
        "raft_differing_nodes": "",
        "raft_lease_drift_percent": "5",
        "raft_lease_trusted": "1",
        "raft_clock_faults": "0",
        "raft_clock_errors_ms": "",
        "raft_time_lead_ms": "0",
        "raft_importing": "0",
    }
    assert fields(node_status(2, leader_id=NOBODY), "raft")["raft_leader_id"] == "-1"


def test_raft_section_tells_who_is_no_voter() -> None:
    """`raftkv status` shows the roles. Only the leader knows how far the others are."""
    status = node_status(1)
    status.members[1].suffrage = LEARNER
    status.members[2].suffrage = STAGED
    status.members[2].snapshot = TransferStatus(3, 4)
    shown = fields(status, "raft")
    assert (shown["raft_num_nodes"], shown["raft_num_voting_nodes"]) == ("3", "1")
    last = "last_conn_secs=-1,conn_errors=0,conn_oks=0"
    node = f"state=connected,voting=no,addr=127.0.0.1,port=7002,{last}"
    assert shown["raft_node2"] == f"id=2,{node},role=learner,lag=8"
    assert shown["raft_node3"].endswith(",role=staged,lag=7,snapshot_percent=75")
    assert "state=send_bulk" in fields(heard(status), "replication")["slave1"]
    status = node_status(2)
    status.members[1].suffrage = STRANGER
    assert fields(status, "raft")["raft_state"] == "removed"
    assert fields(status, "raft")["raft_is_voting"] == "no"


def test_time_is_two_numbers_in_strings() -> None:
    """redis TIME."""
    assert ask(open_session(), "TIME") == [b"1700000000", b"123456"]


def test_role_of_a_leader_and_of_a_follower() -> None:
    """redis ROLE."""
    assert ask(open_session(FakeNode(heard(node_status(1)))), "ROLE") == [
        b"master",
        90,
        [[b"127.0.0.1", b"7002", b"82"], [b"127.0.0.1", b"7003", b"83"]],
    ]
    follower = open_session(FakeNode(node_status(2, leader_id=3)))
    assert ask(follower, "ROLE") == [b"slave", b"127.0.0.1", 7003, b"connected", 90]
    alone = open_session(FakeNode(node_status(2, leader_id=NOBODY)))
    assert ask(alone, "ROLE") == [b"slave", b"127.0.0.1", 7001, b"connect", 90]


def test_wait_answers_at_once_when_enough_replicas_have_it() -> None:
    """redis WAIT: returns how many replicas have the last write of this connection."""
    node = FakeNode(replicas=2)
    session = open_session(node)
    session.last_write_index = 77
    assert ask(session, "WAIT", "1", "0") == 2
    assert ask(session, "WAIT", "-1", "0") == 2
    assert node.replicas_asked_at == [77, 77]


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("a 0", NOT_AN_INTEGER),
        ("0 b", Error("ERR timeout is not an integer or out of range")),
        ("0 -1", Error("ERR timeout is negative")),
        (f"0 {(1 << 63) - 1}", Error("ERR timeout is out of range")),
    ],
)
def test_wait_refuses_in_rediss_words(line: str, error: Error) -> None:
    """redis WAIT."""
    assert ask(open_session(), "WAIT", *line.split()) == error


def test_wait_at_a_follower_is_refused() -> None:
    """redis WAIT: a replica does not know how far the others are."""
    refused = ask(open_session(FakeNode(node_status(2))), "WAIT", "0", "0")
    assert isinstance(refused, Error)
    assert refused.text.startswith("ERR WAIT cannot be used with replica instances.")


def test_rates_and_lateness_are_shown() -> None:
    """redis INFO stats. The loop_lag fields are specific to raftkv."""
    node = FakeNode()
    node.monitors.rates.per_second = Totals(commands_count=900, input_bytes=2048, output_bytes=512)
    for due_s, late_us in ((0, 7000), (11, 300), (22, 20)):
        node.monitors.loop_lag.due_ns = due_s * 10**9
        node.monitors.loop_lag.on_tick(due_s * 10**9 + late_us * 1000)
    text = info_of(node, "stats")
    assert "instantaneous_ops_per_sec:900\r\n" in text
    assert "instantaneous_input_kbps:2.00\r\ninstantaneous_output_kbps:0.50\r\n" in text
    assert "loop_lag_usec:20\r\nloop_lag_recent_max_usec:300\r\nloop_lag_max_usec:7000\r\n" in text


def test_saves_are_shown() -> None:
    """redis INFO persistence: -1 before the first save."""
    assert fields(node_status(), "persistence")["rdb_last_bgsave_time_sec"] == "-1"
    saves = SaveStatus(last_time_s=1_700_000_005, count=3, last_took_s=2, under_way_s=1, changes_count=40)
    text = info_of(FakeNode(saves=FakeSaves(saves)), "persistence")
    for line in (
        "rdb_changes_since_last_save:40",
        "rdb_bgsave_in_progress:1",
        "rdb_last_save_time:1700000005",
        "rdb_last_bgsave_time_sec:2",
        "rdb_current_bgsave_time_sec:1",
        "rdb_saves:3",
    ):
        assert line in text.splitlines()


def test_time_of_commands_is_that_of_the_measured_ones() -> None:
    """redis INFO commandstats, latencystats: the time of all calls is estimated from the measured ones."""
    node = FakeNode()
    timing = node.monitors.timings[b"get"] = Timing()
    for duration_ns in (1000, 1000, 4000):
        timing.add(duration_ns)
    assert info_of(node, "commandstats") == (
        "# Commandstats\r\n"
        "cmdstat_client|list:calls=2,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=0\r\n"
        "cmdstat_get:calls=40,usec=80,usec_per_call=2.00,rejected_calls=0,failed_calls=3\r\n"
        "cmdstat_set:calls=0,usec=0,usec_per_call=0.00,rejected_calls=1,failed_calls=0\r\n"
    )
    assert info_of(node, "latencystats") == (
        "# Latencystats\r\nlatency_percentiles_usec_get:p50=1.023,p99=4.095,p99.9=4.095\r\n"
    )


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("a 0 0", NOT_AN_INTEGER),
        ("2 0 0", Error("ERR value is out of range, value must between 0 and 1")),
        ("1 -1 0", Error("ERR value is out of range, must be positive")),
        ("1 0 b", Error("ERR timeout is not an integer or out of range")),
        ("1 0 -1", Error("ERR timeout is negative")),
    ],
)
def test_waitaof_refuses_in_rediss_words(line: str, error: Error) -> None:
    """redis 7.2 WAITAOF."""
    assert ask(open_session(), "WAITAOF", *line.split()) == error


def test_waitaof_at_a_follower_is_refused_after_its_arguments() -> None:
    """redis 7.2 WAITAOF."""
    follower = open_session(FakeNode(node_status(2)))
    assert ask(follower, "WAITAOF", "a", "0", "0") == NOT_AN_INTEGER
    refused = ask(follower, "WAITAOF", "0", "0", "0")
    assert isinstance(refused, Error)
    assert refused.text.startswith("ERR WAITAOF cannot be used with replica instances.")


def test_lolwut_draws_the_same_for_the_same_words() -> None:
    """redis LOLWUT: the output contains the version."""
    drawn = ask(open_session(), "LOLWUT", "VERSION", "5")
    assert isinstance(drawn, Verbatim)
    assert b"Redis ver. 7.4.0\n" in drawn.text
    assert ask(open_session(), "LOLWUT", "version", "5", "9") == drawn
    assert ask(open_session(), "LOLWUT") != drawn
    assert ask(open_session(), "LOLWUT", "VERSION", "x") == NOT_AN_INTEGER
