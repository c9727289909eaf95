"""Where CLI commands get their password, and what they print without one."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pty
import subprocess
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import pytest

from raftkv.admin.connection import Address, Login, NodeUnavailable, PasswordRefused
from raftkv.cli.options import given_password
from raftkv.cli.status import changes, table_of
from raftkv.engine.config.settings import ConfigError
from raftkv.server.monitoring.health import GroupStatus
from tests.support.admin import status_at
from tests.support.cli import COMMAND, environment, raftkv
from tests.support.ports import free_port_run
from tests.support.waiting import SECONDS_MAX
from tests.unit.cli.status.reports import cluster, node, places_of, replies_of

NO_AUTH = b"-NOAUTH Authentication required.\r\n"
WRONG = b"-WRONGPASS invalid username-password pair or user is disabled.\r\n"


def auth(password: bytes) -> bytes:
    """Return the first bytes of a client with a password."""
    return b"*3\r\n$4\r\nAUTH\r\n$7\r\ndefault\r\n$%d\r\n%b\r\n" % (len(password), password)


@contextlib.asynccontextmanager
async def guarded(passwords: Mapping[int, bytes], places: Mapping[int, Address]) -> AsyncIterator[None]:
    """Yield nodes that require their passwords. The first one is the leader (redis AUTH)."""

    async def serve(node_id: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"JSON\r\n")
        role = "leader" if node_id == 1 else "follower"
        replies = replies_of(node_id, dict(places), role=role, leader=1)
        if b"AUTH" not in request:
            replies = [NO_AUTH]
        elif request.startswith(auth(passwords[node_id])):
            replies = [b"+OK\r\n", *replies]
        else:
            replies = [WRONG, NO_AUTH]
        writer.writelines(replies)
        writer.close()

    async with contextlib.AsyncExitStack() as servers:
        for node_id in passwords:
            port = places[node_id].port
            server = await asyncio.start_server(
                lambda reader, writer, node_id=node_id: serve(node_id, reader, writer), "127.0.0.1", port
            )
            await servers.enter_async_context(server)
        yield


def look_at(passwords: Mapping[int, bytes], password: str) -> GroupStatus:
    """Return the status that a client with this password gets."""
    places = places_of(len(passwords))

    async def ask() -> GroupStatus:
        async with guarded(passwords, places):
            return await status_at(places[1], login=Login(password=password))

    return asyncio.run(ask())


def test_every_node_is_given_the_password() -> None:
    """redis AUTH default <password>, which a node without a password accepts as well."""
    status = look_at({1: b"s p\xc3\xa4ce", 2: b"s p\xc3\xa4ce"}, "s päce")
    assert [each.role for each in status.nodes] == ["leader", "follower"]


@pytest.mark.parametrize(
    ("password", "reason"),
    [
        ("", "requires a password: NOAUTH Authentication required."),
        ("wrong", "rejected the password: WRONGPASS invalid username-password pair or user is disabled."),
    ],
)
def test_a_missing_and_a_wrong_password_are_told_apart(password: str, reason: str) -> None:
    """redis NOAUTH, WRONGPASS."""
    with pytest.raises(PasswordRefused) as caught:
        look_at({1: b"secret"}, password)
    assert str(caught.value).endswith(reason)


def test_a_member_with_another_password_is_not_called_unreachable() -> None:
    """The node replies, but its row has no data."""
    status = look_at({1: b"secret", 2: b"other"}, "secret")
    row = status.nodes[1]
    assert (row.reachable, row.role, row.refusal) == (True, None, "password")
    assert changes(None, status)[1] == "node 2 rejected the password"
    assert "auth failed" in list(table_of(status, notes={}).columns[2].cells)


def test_a_rejection_is_printed_only_when_it_changes() -> None:
    """`raftkv up` while a client runs CONFIG SET requirepass."""
    before = cluster(node(1, "leader"), leader=1)
    refusing = look_at({1: b"secret", 2: b"other"}, "secret")
    assert changes(refusing, refusing) == []
    answering = cluster(node(1, "leader"), node(2), leader=1)
    assert "node 2 is up at h:2 as follower, term 3" in changes(refusing, answering)
    assert "node 2 is unreachable" in changes(refusing, cluster(node(1, "leader"), node(2, None), leader=1))
    assert changes(before, before) == []


def test_the_password_option_wins_over_the_environment(tmp_path: Path) -> None:
    """The client's own variable is used before the setting of the node."""
    path = tmp_path / "password"
    path.write_text("in a file \nsecond line\n")
    node_only = {"RAFTKV_REQUIREPASS": "node's"}
    both = {**node_only, "RAFTKV_PASSWORD": "client's"}
    assert given_password(password=None, path=None, environ={}) == ""
    assert given_password(password=None, path=None, environ=node_only) == "node's"
    assert given_password(password=None, path=None, environ=both) == "client's"
    assert given_password(password="word", path=None, environ=both) == "word"
    assert given_password(password=None, path=path, environ=both).current() == "in a file "


def test_a_file_without_a_password_is_rejected(tmp_path: Path) -> None:
    """The error has the file and the reason."""
    path = tmp_path / "password"
    with pytest.raises(ConfigError, match="cannot be read: No such file or directory"):
        given_password(password=None, path=path, environ={})
    path.write_text("\n")
    with pytest.raises(ConfigError, match="must contain the password on its first line"):
        given_password(password=None, path=path, environ={})
    with pytest.raises(ConfigError, match="cannot be used with --password"):
        given_password(password="x", path=path, environ={})


def test_the_command_reads_the_password_from_the_environment(tmp_path: Path) -> None:
    """RAFTKV_PASSWORD belongs to the command line, and is not a setting of nodes."""
    port = free_port_run(1)
    done = raftkv("status", "--port", str(port), cwd=tmp_path, RAFTKV_PASSWORD="x")
    assert done.stderr.startswith(f"raftkv: 127.0.0.1:{port} is unreachable: ")
    done = raftkv("serve", "--port", "x", cwd=tmp_path, RAFTKV_PASSWORD="x")
    assert done.stderr.startswith("raftkv: --port: ")


def status_with_input(place: Address, stdin: int) -> subprocess.Popen[str]:
    """Run the command in its own session, with this input as its only terminal."""
    return subprocess.Popen(
        [*COMMAND, "status", "--port", str(place.port)],
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(),
        start_new_session=True,
    )


def test_a_terminal_prompts_for_the_password() -> None:
    """There is no prompt without a terminal."""
    places = places_of(1)

    async def ask() -> tuple[str, str]:
        async with guarded({1: b"secret"}, places):
            ours, theirs = pty.openpty()
            command = status_with_input(places[1], theirs)
            os.close(theirs)
            assert command.stderr is not None, "it is piped"
            prompt = f"Password for {places[1]}: "
            # Input before the prompt is dropped.
            assert await asyncio.to_thread(command.stderr.read, len(prompt)) == prompt
            os.write(ours, b"secret\n")
            shown = await asyncio.to_thread(command.communicate, timeout=SECONDS_MAX)
            os.close(ours)
            silent = status_with_input(places[1], subprocess.DEVNULL)
            refused = await asyncio.to_thread(silent.communicate, timeout=SECONDS_MAX)
            assert (command.returncode, silent.returncode) == (0, 1)
            assert "secret" not in shown[0] + shown[1]
            return shown[0], refused[1]

    table, complaint = asyncio.run(ask())
    assert "leader" in table
    assert complaint.startswith(f"raftkv: {places[1]} requires a password: ")


def test_a_rejected_password_is_distinct_from_an_unreachable_node() -> None:
    """The exception is a subclass, so code that handles one also handles the other."""
    assert issubclass(PasswordRefused, NodeUnavailable)
