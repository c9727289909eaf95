"""Nodes report their availability zones in the same places as Valkey 9.1."""

from __future__ import annotations

from pathlib import Path

from tests.support.cli import raftkv
from tests.support.cluster import Cluster


def test_clients_and_the_status_learn_the_zones_of_all_nodes(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        expected = {}
        for node, zone in zip(cluster.nodes, ("east", "west", "east"), strict=True):
            node.environment = {"RAFTKV_AVAILABILITY_ZONE": zone}
            expected[node.port] = [b"availability-zone", zone.encode()]
        cluster.start_and_wait()
        west = cluster.node(2)
        assert west.fields("INFO", "server")["availability_zone"] == "west"
        assert west.ask("HELLO")[-2:] == [b"availability_zone", b"west"]
        assert west.ask("CONFIG", "GET", "availability-zone") == expected[west.port]
        cluster.wait_for(
            lambda: {each[1]: each[3] for each in west.ask("CLUSTER", "SLOTS")[0][2:]} == expected,
            "all zones",
        )
        assert {each[3]: each[-2:] for each in west.ask("CLUSTER", "SHARDS")[0][3]} == expected
        status = "status", "--port", str(west.port)
        note = "zone east with nodes 1 and 3 would cost the majority"
        cluster.wait_for(lambda: note in raftkv(*status, cwd=tmp_path).stdout, "the note in the status")
