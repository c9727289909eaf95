"""The relay passes on all bytes unchanged."""

from __future__ import annotations

import contextlib
import random
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.systems.server_process import RelayProcess
from tests.support.ports import free_ports
from tests.support.waiting import SECONDS_MAX

_BYTES = 3_000_000


@pytest.fixture(params=[0.0, 5.0], ids=["at once", "late"])
def relayed(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Return both ends of a relayed connection: the connecting one, then the accepting one."""
    listen, target = free_ports(2)
    with socket.create_server(("127.0.0.1", target)) as server:
        relay = RelayProcess({listen: target}, delay_ms=request.param, directory=tmp_path)
        relay.start()
        try:
            near = socket.create_connection(("127.0.0.1", listen), timeout=SECONDS_MAX)
            far, _ = server.accept()
            far.settimeout(SECONDS_MAX)
            with near, far:
                yield near, far
        finally:
            relay.close()


def received(end: socket.socket, count: int) -> bytes:
    """Read this number of bytes, or less if the connection ends."""
    found = bytearray()
    while len(found) < count and (data := end.recv(1 << 16)):
        found += data
    return bytes(found)


def test_bytes_arrive_unaltered_and_in_order_both_ways(relayed: tuple[socket.socket, socket.socket]) -> None:
    """The data is larger than all buffers in between."""
    near, far = relayed
    there, back = random.Random(1).randbytes(_BYTES), random.Random(2).randbytes(_BYTES)
    senders = [
        threading.Thread(target=near.sendall, args=(there,)),
        threading.Thread(target=far.sendall, args=(back,)),
    ]
    for sender in senders:
        sender.start()
    readers: dict[str, bytes] = {}
    reader = threading.Thread(target=lambda: readers.update(back=received(near, _BYTES)))
    reader.start()
    assert received(far, _BYTES) == there
    for thread in (*senders, reader):
        thread.join()
    assert readers["back"] == back


def test_end_arrives_behind_the_last_byte(relayed: tuple[socket.socket, socket.socket]) -> None:
    """Data that was sent before closing still arrives."""
    near, far = relayed
    near.sendall(b"last words")
    near.close()
    assert received(far, 100) == b"last words"
    assert far.recv(1) == b""


def test_connection_to_nobody_is_closed(tmp_path: Path) -> None:
    """The relay accepts before it knows that the target refuses."""
    listen, target = free_ports(2)
    relay = RelayProcess({listen: target}, delay_ms=0, directory=tmp_path)
    relay.start()
    try:
        end = socket.create_connection(("127.0.0.1", listen), timeout=SECONDS_MAX)
        with end, contextlib.suppress(ConnectionResetError):
            assert end.recv(1) == b""
    finally:
        relay.close()
