"""The default ports of `raftkv up`, and the connection hints that it prints."""

from __future__ import annotations

import socket

import pytest

from raftkv.cli.up import ports
from raftkv.cli.up.directory import ClusterShape
from raftkv.cli.up.ports import with_default_ports
from raftkv.cli.up.supervisor import advice
from raftkv.server.core.config.settings import ServerConfig
from tests.support.ports import free_port_run
from tests.support.prerequisites import skip_unless_ci

NO_SENTINEL = "no Sentinel ports: they need standalone ports"


@pytest.fixture
def first(monkeypatch: pytest.MonkeyPatch) -> int:
    """Move the default ports of five nodes to free ones: standalone, Sentinel, HTTP. Return the first."""
    first = free_port_run(15)
    monkeypatch.setattr(ports, "STANDALONE_PORT", first)
    monkeypatch.setattr(ports, "SENTINEL_PORT", first + 5)
    return first


def chosen(first: int, *, reserved: tuple[int, ...] = (), **given: int) -> tuple[list[int], list[str]]:
    """Return the standalone, Sentinel and HTTP port of node 1 of five, and the notices."""
    shape, notices = with_default_ports(ClusterShape(5, first + 10 - 1000, given), reserved=reserved)
    return [shape.port_of(key, 1) for key in ("standalone_port", "sentinel_port", "http_port")], notices


def test_free_default_ports_are_used(first: int) -> None:
    assert chosen(first) == ([first, first + 5, first + 10], [])


def test_ports_that_were_turned_off_are_not_mentioned(first: int) -> None:
    assert chosen(first, standalone_port=0, http_port=0) == ([0, 0, 0], [])


def test_one_busy_port_disables_that_listener_on_all_nodes(first: int) -> None:
    with socket.create_server(("127.0.0.1", first + 4)):
        notice = f"no standalone ports: port {first + 4} is in use; choose another with --standalone-port"
        assert chosen(first) == ([0, 0, first + 10], [notice, NO_SENTINEL])
    with socket.create_server(("127.0.0.1", first + 5)):
        notice = f"no Sentinel ports: port {first + 5} is in use; choose another with --sentinel-port"
        assert chosen(first) == ([first, 0, first + 10], [notice])
    with socket.create_server(("127.0.0.1", first + 12)):
        notice = f"no console: port {first + 12} is in use; choose another with --http-port"
        assert chosen(first) == ([first, first + 5, 0], [notice])


def test_server_on_the_ipv6_address_of_localhost_takes_a_port(first: int) -> None:
    """`redis.Redis()` connects to localhost, and would reach that server."""
    try:
        server = socket.create_server(("::1", first), family=socket.AF_INET6)
    except OSError:
        skip_unless_ci("this machine has no IPv6")
    with server:
        assert chosen(first)[0] == [0, 0, first + 10]


def test_explicit_ports_take_precedence_over_defaults(first: int) -> None:
    assert chosen(first, http_port=first)[0] == [0, 0, first]
    assert chosen(first, reserved=(first + 5,))[0] == [first, 0, first + 10]


def test_advice_for_the_default_ports_needs_no_options() -> None:
    shape = ClusterShape(3, 7001, {"standalone_port": 6379, "sentinel_port": 26379, "http_port": 8001})
    lines = [line.strip() for line in advice(shape, ServerConfig(), 1).splitlines() if line]
    assert lines[:5] == [
        "Any Redis client   127.0.0.1:6379 to 6381",
        "Sentinel clients   127.0.0.1:26379 to 26381, master name mymaster",
        "Cluster clients    127.0.0.1:7001 to 7003",
        "Console            http://127.0.0.1:8001/",
        "redis-cli",
    ]
    assert lines[5].endswith("raftkv status")
    assert "r = redis.Redis();" in lines[6]


def test_advice_leads_only_to_ports_of_the_cluster() -> None:
    """Without standalone ports, 6379 may belong to another server. Node 1 may have been removed."""
    without = advice(ClusterShape(3, 7001), ServerConfig(), 1)
    assert "  redis-cli -c -p 7001\n" in without
    assert 'redis.RedisCluster(host="127.0.0.1", port=7001);' in without
    assert "6379" not in without
    second = advice(ClusterShape(3, 7001, {"standalone_port": 6379}), ServerConfig(), 2)
    assert "  redis-cli -p 6380\n" in second
    assert "raftkv status --port 7002\n" in second
