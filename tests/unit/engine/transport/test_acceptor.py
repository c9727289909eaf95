"""The accept loop and the TLS layer, with real sockets on both event loops."""

import asyncio
import contextlib
import logging
import os
import resource
import socket
import ssl
from pathlib import Path

import pytest

from raftkv.engine.transport import acceptor
from tests.support.network.certificates import Authority
from tests.support.network.loopback import DEADLINE_S, HOST, LOOPS, eventually, run_on
from tests.unit.engine.transport.echo import serving

pytestmark = pytest.mark.parametrize("loop", LOOPS)


@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
def test_data_of_any_size_pass(loop: str, tmp_path: Path, version: str) -> None:
    ca = Authority(tmp_path)

    async def main() -> None:
        async with serving(ca.load(tls_port=1, tls_protocols=version).clients) as port:
            for size in (1, 16 << 10, (16 << 10) + 1, 1 << 20):
                data = os.urandom(size)
                assert await port.echo(ca.client("app"), data) == data
            assert port.echoes[0].transport.get_extra_info("ssl_object").version() == version

    run_on(loop, main())


def test_a_new_certificate_and_ca_hold_for_new_connections_only(loop: str, tmp_path: Path) -> None:
    old, new = Authority(tmp_path / "old"), Authority(tmp_path / "new")

    async def main() -> None:
        async with serving(old.load(tls_port=1).clients) as port:
            reader, writer = await port.connect(ssl=old.client("app"))
            port.context = new.load(tls_port=1).clients
            assert await port.echo(new.client("app")) == b"hello"
            with pytest.raises(ssl.SSLCertVerificationError):
                await port.echo(old.client("app"))
            writer.write(b"!")
            assert await reader.readexactly(1) == b"!"

    run_on(loop, main())


def test_invalid_clients_get_a_reason_and_are_logged(
    loop: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ca, other = Authority(tmp_path / "ca"), Authority(tmp_path / "other")

    async def main() -> None:
        async with serving(ca.load(tls_port=1).clients) as port:
            for context, alert in ((ca.client(), "REQUIRED"), (ca.client("app", signer=other), "UNKNOWN_CA")):
                reader, _ = await port.connect(ssl=context)
                with pytest.raises(ssl.SSLError, match=alert):
                    await reader.read()
            with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
                await port.echo(None, b"PING a plain request\r\n")
            assert not port.echoes

    run_on(loop, main())
    for reason in ("peer did not return a certificate", "invalid certificate", "does not use TLS"):
        assert reason in caplog.text


@pytest.mark.parametrize("end", ["close_notify", "shutdown", "garbage"])
def test_a_half_closed_connection_still_gets_replies(loop: str, tmp_path: Path, end: str) -> None:
    """The data arrives together with the end of the handshake. Forged bytes close the connection."""
    ca = Authority(tmp_path)

    async def main() -> None:
        async with serving(ca.load(tls_port=1).clients) as port:
            reader, writer = await port.connect()
            incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            tls = ca.client("app").wrap_bio(incoming, outgoing, server_hostname=HOST)
            while tls.version() is None:
                try:
                    tls.do_handshake()
                except ssl.SSLWantReadError:
                    writer.write(outgoing.read())
                    incoming.write(await reader.read(1 << 16))
            tls.write(b"hello")
            if end == "close_notify":
                with pytest.raises(ssl.SSLWantReadError):
                    tls.unwrap()
            writer.write(outgoing.read() + (b"\x17\x03\x03\x00\x20" + bytes(32)) * (end == "garbage"))
            if end == "shutdown":
                writer.write_eof()
            incoming.write(await reader.read())
            if end == "garbage":
                assert not incoming.pending
            else:
                assert tls.read() + tls.read() == b"hellobye"

    run_on(loop, main())


def test_unsent_bytes_are_counted(loop: str, tmp_path: Path) -> None:
    """The limits for replies rely on it."""
    ca = Authority(tmp_path)

    async def main() -> None:
        async with serving(ca.load(tls_port=1).clients) as port:
            await port.echo(ca.client("app"))
            port.echoes[0].transport.write(bytes(24 << 20))
            assert port.echoes[0].transport.get_write_buffer_size() > 8 << 20

    run_on(loop, main())


@pytest.mark.parametrize("said", [b"", b"\x16\x03\x01\x02\x00\x01"])
def test_a_stalled_handshake_times_out(
    loop: str, tmp_path: Path, said: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with serving(Authority(tmp_path).load(tls_port=1).clients, timeout_s=0.02) as port:
            reader, writer = await port.connect()
            writer.write(said)
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""

    run_on(loop, main())
    assert "TLS handshake failed: timed out" in caplog.text


def test_an_abandoned_handshake_causes_no_warning(
    loop: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A node cancels its pending requests to the other nodes as soon as the cluster is bootstrapped."""
    caplog.set_level(logging.DEBUG, logger=acceptor.log.name)
    ca = Authority(tmp_path)

    async def main() -> None:
        async with serving(ca.load(tls_port=1).clients) as port:
            reader, writer = await port.connect()
            outgoing = ssl.MemoryBIO()
            with pytest.raises(ssl.SSLWantReadError):
                ca.client("app").wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=HOST).do_handshake()
            writer.write(outgoing.read())
            await reader.readexactly(1)
            writer.transport.abort()
            await eventually(lambda: "TLS handshake" in caplog.text)

    run_on(loop, main())
    assert [record.levelname for record in caplog.records if record.name == acceptor.log.name] == ["DEBUG"]


@pytest.mark.needs_linux("connects from 127.0.0.2")
def test_stalled_handshakes_of_one_host_do_not_block_others(loop: str, tmp_path: Path) -> None:
    ca = Authority(tmp_path)

    async def main() -> None:
        async with serving(ca.load(tls_port=1).clients, opening_max=4, grace_s=0.02) as port:
            slow_reader, slow = await port.connect(local_addr=("127.0.0.2", 0))
            crowd = [await port.connect() for _ in range(9)]
            assert await port.echo(ca.client("app")) == b"hello"
            for reader, _ in crowd[:7]:
                assert await reader.read() == b""
            await slow.start_tls(ca.client("app"), server_hostname=HOST)
            slow.write(b"!")
            assert await slow_reader.readexactly(1) == b"!"

    run_on(loop, main())


def test_a_burst_of_clients_waits_and_loses_none(loop: str, tmp_path: Path) -> None:
    ca = Authority(tmp_path)

    async def main() -> None:
        async with serving(ca.load(tls_port=1).clients, opening_max=4, grace_s=DEADLINE_S) as port:
            context = ca.client("app")
            assert await asyncio.gather(*(port.echo(context) for _ in range(20))) == [b"hello"] * 20

    run_on(loop, main())


@pytest.mark.needs_linux("macOS drops a connection that it can't accept")
def test_accepting_pauses_when_file_descriptors_run_out(loop: str, caplog: pytest.LogCaptureFixture) -> None:
    """The waiting client is served afterwards."""

    async def main() -> None:
        async with serving(None) as port:
            waiting = socket.create_connection((HOST, port.acceptor.port))
            limits = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
            try:
                await eventually(lambda: caplog.records)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            reader, writer = await asyncio.open_connection(sock=waiting)
            writer.write(b"!")
            assert await reader.readexactly(1) == b"!"
            writer.close()

    run_on(loop, main())
    assert [text.partition(": ")[2] for text in caplog.messages] == [
        "cannot accept connections: Too many open files"
    ]
