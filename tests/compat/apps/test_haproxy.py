"""Runs the HAProxy configuration of the documentation. Only its addresses are replaced."""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftkv.server.core.config.settings import ServerConfig
from tests.compat.apps.application import Application, ask
from tests.compat.apps.servers import HOSTS, RaftkvServers, running_raftkv
from tests.support.cluster import CHECKOUT
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from tests.support.wire import NoAnswer, Wire

#: Much longer than the interval of the checks, which is their timeout unless the example sets one.
BUSY_SECONDS = 10

pytestmark = pytest.mark.needs_tool("haproxy")


@dataclass(frozen=True, slots=True)
class Proxy:
    servers: RaftkvServers
    port: int
    log: Path

    def changes(self) -> list[tuple[str, str, str]]:
        """Return the server, its new state and the reason, for each change that HAProxy has logged."""
        return re.findall(r"Server raftkv/(\w+) is (UP|DOWN), reason: ([\w ]+)", self.log.read_text())

    def connect_to(self, host: int) -> Wire:
        """Return a connection that HAProxy has sent to this node."""

        def attempt() -> Wire | None:
            try:
                wire = Wire(self.port)
            except NoAnswer:
                return None  # HAProxy is still starting
            if b"raft_node_id:%d\r\n" % host in wire.call("INFO", "raft"):
                return wire
            wire.close()
            return None

        return wait_until(attempt, f"a connection to node {host}")


@pytest.fixture
def proxy(tmp_path: Path) -> Iterator[Proxy]:
    page = (CHECKOUT / "docs/use/applications.md").read_text(encoding="utf-8")
    (example,) = re.findall(r"^```haproxy\n(.*?)^```", page, re.S | re.M)
    assert int(re.findall(r"timeout check (\d+)s", example)[0]) * 1000 > ServerConfig().busy_ms_max
    (port,) = free_ports(1)
    log = tmp_path / "haproxy.log"
    with running_raftkv(tmp_path) as servers, Application(tmp_path) as programs, log.open("w") as output:
        example = example.replace("127.0.0.1:6379", f"127.0.0.1:{port}")
        for host in HOSTS:
            example = example.replace(f"10.0.0.{host}:6379", f"127.0.0.1:{servers.ports[host]}")
        (tmp_path / "haproxy.cfg").write_text(example)
        programs.start(f"haproxy -db -f {tmp_path}/haproxy.cfg", stderr=output)
        yield Proxy(servers, port, log)


def test_clients_leave_a_node_without_a_majority(proxy: Proxy, tmp_path: Path) -> None:
    victim = proxy.servers.master()
    proxy.connect_to(victim).close()
    with Application(tmp_path, port=proxy.port, db=1) as application:
        # HAProxy takes the nodes in turn, so each gets one of these clients.
        producers = [application.start_producer("redis-py") for _ in HOSTS]
        assert [ask(producer, 1) for producer in producers] == ["ok"] * 3

        proxy.servers.network.isolate(victim)
        down = (f"node{victim}", "DOWN", "Layer7 invalid response")
        wait_until(lambda: down in proxy.changes(), "the node is down")
        assert [ask(producer, 2) for producer in producers] == ["ok"] * 3

    proxy.servers.network.restore()
    with proxy.connect_to(victim) as wire:
        assert wire.call("SELECT", 1) == b"OK"
        assert wire.call("LRANGE", "jobs", 0, -1) == [b"1"] * 3 + [b"2"] * 3
    assert [change[:2] for change in proxy.changes()] == [down[:2], (f"node{victim}", "UP")]


def test_clients_stay_with_a_node_that_is_silent_like_a_busy_one(proxy: Proxy) -> None:
    node = proxy.servers.cluster.followers()[0]
    with proxy.connect_to(node.node_id) as wire:
        node.signal(signal.SIGSTOP)
        wire.send(("ECHO", "hello"))
        time.sleep(BUSY_SECONDS)
        assert proxy.changes() == []
        node.signal(signal.SIGCONT)
        assert wire.receive() == b"hello"
