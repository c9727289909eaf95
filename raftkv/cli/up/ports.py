"""Chooses the default ports of `raftkv up`, and checks that the nodes can listen on their ports.

An explicitly requested port must be available. Default ports are skipped if they are in use, because Redis
often runs on the same machine.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection
from dataclasses import replace

from raftkv.cli.options import STANDALONE_PORT
from raftkv.cli.up.directory import HOST, ClusterShape, option_of
from raftkv.engine.config.addresses import PORT_MAX
from raftkv.engine.config.settings import ConfigError

#: The default port of Sentinel clients.
SENTINEL_PORT = 26379
_HTTP_PORT_OFFSET = 1000


def with_default_ports(shape: ClusterShape, *, reserved: Collection[int]) -> tuple[ClusterShape, list[str]]:
    """Assign default standalone, Sentinel and HTTP ports where `shape` leaves them unset.

    Each of these three listeners stays disabled on all nodes if any of its default ports is in use or in
    `reserved`. Return the new topology, and a warning for each such listener. Raises ConfigError if there are
    Sentinel ports but no standalone ports.
    """
    defaults = (
        ("standalone_port", STANDALONE_PORT, "no standalone ports"),
        ("sentinel_port", SENTINEL_PORT, "no Sentinel ports"),
        ("http_port", shape.port + _HTTP_PORT_OFFSET, "no console"),
    )
    notices: list[str] = []
    # New users would try the standalone ports first, but with shards those do not serve database 0.
    if shape.shards and not shape.began_unsharded:
        shape = replace(shape, optional_ports={"standalone_port": 0, **shape.optional_ports})
    for key, first, loss in defaults:
        if key in shape.optional_ports:
            continue
        if key == "sentinel_port" and not shape.optional_ports.get("standalone_port"):
            if "standalone_port" not in shape.optional_ports:
                notices.append(f"{loss}: they need standalone ports")
            continue
        own = {*reserved, *(port.number for port in shape.ports())}
        for number in range(first, first + shape.last_node_with(key)):
            if number in own or _bind_failure(number) or _is_used_on_ipv6(number):
                notices.append(f"{loss}: port {number} is in use; choose another with {option_of(key)}")
                break
        else:
            shape = replace(shape, optional_ports={**shape.optional_ports, key: first})
    if shape.optional_ports.get("sentinel_port") and not shape.optional_ports.get("standalone_port"):
        raise ConfigError(
            "needs standalone ports: choose free ones with --standalone-port", source="--sentinel-port"
        )
    return shape, notices


def refuse_impossible(shape: ClusterShape) -> None:
    """Raise ConfigError for ports that are too high or used twice."""
    seen: set[int] = set()
    for port in shape.ports():
        if port.number > PORT_MAX or port.number in seen:
            reason = f"is above {PORT_MAX}" if port.number > PORT_MAX else "is assigned twice"
            raise ConfigError(f"{port} {reason}. Choose another {port.option}")
        seen.add(port.number)


def refuse_busy_ports(shape: ClusterShape) -> None:
    """Raise ConfigError if a node can't listen on one of its ports."""
    for port in shape.ports():
        if failure := _bind_failure(port.number):
            choice = "--port (and --dir)" if port.option == "--port" else port.option
            raise ConfigError(
                f"{port} is not available: {failure.strerror}."
                f" Stop the process that is using it, or choose another {choice}"
            )


def _is_used_on_ipv6(number: int) -> bool:
    """True if another server listens on this port on ::1, where it would receive clients of `localhost`."""
    failure = _bind_failure(number, "::1")
    return failure is not None and failure.errno == errno.EADDRINUSE


def _bind_failure(number: int, host: str = HOST) -> OSError | None:
    """Try to listen on a port. Return the error, or None if the port is free."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            # The nodes set this option too. With it, connections in TIME_WAIT don't block the port.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, number))
    except OSError as failure:
        return failure
    return None
