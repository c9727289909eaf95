"""`raftkv backup` with nodes that close the connection, send damaged bytes, or are not raftkv nodes."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from raftkv.cli.backup import main as backup
from raftkv.cli.backup.main import back_up_any, run_backup, run_verify
from raftkv.cli.client import Address, CliFailure, ConnectionBroken, Login, NodeUnavailable
from raftkv.cli.options import address_of
from raftkv.engine.config.settings import ConfigError
from raftkv.engine.storage.errors import SnapshotRefused
from raftkv.engine.storage.state.snapshots import Snapshot
from raftkv.raft.types import ProtocolError
from raftkv.server.core.checks import NOT_SHARDED
from tests.integration.cli.command import raftkv
from tests.support.wire import Decoder, bulk
from tests.unit.engine.storage.states import snapshot_at

ID = b"1234"


back_up = partial(run_backup, login=Login())


class Node:
    """Answers RAFT BACKUP from a snapshot.

    `spoil` may change the reply to a READ, or raise to close the connection.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.place = Address("127.0.0.1", self._listener.getsockname()[1])
        self.spoil: Callable[[bytes], bytes] = lambda data: data
        self.reads: list[tuple[bytes, int]] = []
        #: How many times it will reply that there is no leader.
        self.refusals_left = 0
        self.connections_count = 0
        self.ended: list[list[bytes]] = []
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self.connections_count += 1
            with connection:
                try:
                    self._converse(connection)
                except ConnectionError:
                    continue

    def _converse(self, connection: socket.socket) -> None:
        decoder = Decoder()
        while received := connection.recv(1 << 16):
            for request in decoder.feed(received):
                connection.sendall(self._answer(request))

    def _answer(self, request: list[bytes]) -> bytes:
        if request == [b"PING"]:
            return b"+PONG\r\n"
        if request[1] == b"SHARDS":
            return f"-{NOT_SHARDED.text}\r\n".encode()
        if request[2] == b"BEGIN":
            if self.refusals_left and request[3:] != [b"STALE"]:
                self.refusals_left -= 1
                return b"-CLUSTERDOWN no leader\r\n"
            manifest = self._snapshot.manifest.encode()
            return b"*4\r\n" + bulk(ID) + bulk(manifest) + bulk(b"ab" * 16) + b":7\r\n"
        if request[2] == b"END":
            self.ended.append(request[3:])
            return b"+OK\r\n"
        name, offset, length = request[4], int(request[5]), int(request[6])
        self.reads.append((name, offset))
        try:
            return bulk(self.spoil(self._snapshot.read(name.decode(), offset, length)))
        except ProtocolError as refusal:
            return f"-ERR {refusal}\r\n".encode()


@pytest.fixture(scope="module")
def snapshot(tmp_path_factory: pytest.TempPathFactory) -> Snapshot:
    """Return the snapshot of the node."""
    return snapshot_at(tmp_path_factory.mktemp("node"), 10, 20)


@pytest.fixture
def node(snapshot: Snapshot, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """Return a node without errors."""
    monkeypatch.setattr(backup, "_CHUNK_BYTES", 2000)
    monkeypatch.setattr(backup, "_RETRY_SECONDS", 0.0)
    node = Node(snapshot)
    yield node
    node.close()


def test_a_node_without_a_leader_is_waited_for_or_has_to_be_asked_for_old_data(
    node: Node, tmp_path: Path
) -> None:
    """An election takes a second or two. A removed node never hears from a leader again."""
    node.refusals_left = 3
    back_up(node.place, tmp_path / "backup")
    node.refusals_left = 100
    with pytest.raises(CliFailure, match="answers: CLUSTERDOWN no leader; use --stale to back it up anyway"):
        back_up(node.place, tmp_path / "other")
    back_up(node.place, tmp_path / "other", may_be_stale=True)


def test_backup_is_fetched_verified_and_let_go(node: Node, tmp_path: Path) -> None:
    """Each chunk is requested once."""
    target = tmp_path / "backup"
    back_up(node.place, target)
    assert len(node.reads) == len(set(node.reads)) > 3
    assert node.ended == [[ID, b"COMPLETE"]]
    assert run_verify(target) == 0


def test_download_goes_on_over_another_connection(node: Node, tmp_path: Path) -> None:
    """Received data is not requested again."""

    def break_off(data: bytes) -> bytes:
        if len(node.reads) in (3, 5):
            raise ConnectionAbortedError
        return data

    node.spoil = break_off
    back_up(node.place, tmp_path / "backup")
    assert len(node.reads) == len(set(node.reads)) + 2
    assert run_verify(tmp_path / "backup") == 0


def test_node_that_is_gone_leaves_what_has_come(node: Node, tmp_path: Path) -> None:
    """The same command resumes the backup later."""

    def break_off(data: bytes) -> bytes:
        if len(node.reads) > 3:
            raise ConnectionAbortedError
        return data

    node.spoil = break_off
    target = tmp_path / "backup"
    with pytest.raises(ConnectionBroken):
        back_up(node.place, target)
    assert not target.exists()
    first = set(node.reads[:3])
    node.reads.clear()
    node.spoil = lambda data: data
    back_up(node.place, target)
    assert not first & set(node.reads)
    assert run_verify(target) == 0


def test_damaged_file_is_fetched_once_more(node: Node, tmp_path: Path) -> None:
    """The digest detects the damage. A damaged backup never gets its final name."""
    node.spoil = lambda data: bytes((data[0] ^ 1,)) + data[1:] if len(node.reads) == 4 else data
    back_up(node.place, tmp_path / "backup")
    assert run_verify(tmp_path / "backup") == 0


def test_file_that_is_damaged_at_its_source_makes_no_backup(node: Node, tmp_path: Path) -> None:
    """The command gives up after some attempts."""
    node.spoil = lambda data: bytes((data[0] ^ 1,)) + data[1:]
    with pytest.raises(SnapshotRefused, match="files arrived damaged"):
        back_up(node.place, tmp_path / "backup")
    assert node.ended == [[ID]]
    assert not (tmp_path / "backup").exists()


@pytest.mark.parametrize("spoil", [lambda data: data[1:], lambda data: data + b"x"])
def test_answer_of_another_length_makes_no_backup(
    node: Node, tmp_path: Path, spoil: Callable[[bytes], bytes]
) -> None:
    """Replies of a wrong length or type."""
    node.spoil = spoil
    with pytest.raises(CliFailure, match=r"did not send the requested|sent an invalid backup"):
        back_up(node.place, tmp_path / "backup")


def test_existing_target_is_left_alone(node: Node, tmp_path: Path) -> None:
    """It could be the last good backup."""
    (tmp_path / "backup").write_text("mine")
    with pytest.raises(CliFailure, match="already exists"):
        back_up(node.place, tmp_path / "backup")
    with pytest.raises(CliFailure, match="does not exist"):
        back_up(node.place, tmp_path / "nowhere" / "backup")
    assert node.connections_count == 0


def test_node_that_can_not_be_reached_is_named(tmp_path: Path) -> None:
    """Exit code 1, with one line."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    told = raftkv("backup", "--node", f"127.0.0.1:{port}", "backup", cwd=tmp_path)
    assert told.returncode == 1
    assert told.stderr.startswith(f"raftkv: 127.0.0.1:{port} can't be reached")
    assert len(told.stderr.splitlines()) == 1


@pytest.mark.parametrize("host", ["a..b", "\udcff"])
def test_what_can_be_no_host_name_is_told(tmp_path: Path, host: str) -> None:
    """As raftkv status."""
    with pytest.raises(NodeUnavailable, match=r"can't be reached: .* is not a host name"):
        back_up(Address(host, 1), tmp_path / "b")


def test_what_is_no_node_is_refused(tmp_path: Path) -> None:
    """Any program could be listening there."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def answer() -> None:
            connection, _ = listener.accept()
            with connection:
                connection.recv(1000)
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(NodeUnavailable, match="does not speak Redis's protocol"):
            back_up(Address("127.0.0.1", listener.getsockname()[1]), tmp_path / "b")
        thread.join()


def test_places_are_read() -> None:
    """HOST:PORT, with brackets for IPv6."""
    assert address_of("h:7001") == Address("h", 7001)
    assert address_of("[::1]:7001") == Address("::1", 7001)
    for text in ("h", "h:", ":7001", "h:0", "h:65536", "h:x"):
        with pytest.raises(ConfigError):
            address_of(text)


def test_verification_of_nothing_fails(tmp_path: Path) -> None:
    """Exit code 1."""
    told = raftkv("backup", "--verify", "nothing", cwd=tmp_path)
    assert told.returncode == 1
    assert "there is no such file or directory" in told.stderr


def test_recovery_must_be_forced(tmp_path: Path) -> None:
    """Exit code 2: the command line is wrong."""
    told = raftkv("recover", "nothing", cwd=tmp_path)
    assert told.returncode == 2
    assert "--force-new-cluster: is required" in told.stderr


def test_next_node_is_tried_and_only_a_new_backup_deletes_an_old_one(
    node: Node, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """With --keep 1. Nodes behind the first one that works are not asked."""
    old, gone = tmp_path / "raftkv-19700101T000000Z", Address("127.0.0.1", 1)
    back_up(node.place, old)
    with pytest.raises(ConnectionBroken):
        back_up_any([gone, gone], tmp_path, 1, back_up)
    assert list(tmp_path.glob("raftkv-*")) == [old]
    capsys.readouterr()
    back_up_any([gone, node.place, gone], tmp_path, 1, back_up)
    told = capsys.readouterr()
    assert told.err == "raftkv: 127.0.0.1:1 can't be reached: Connection refused; trying the next node\n"
    assert told.out.endswith(f"{old}: deleted\n")
    (new,) = tmp_path.glob("raftkv-*")
    assert run_verify(new) == 0
    with pytest.raises(CliFailure, match="does not exist"):
        back_up_any([node.place], tmp_path / "not-mounted", 1, back_up)
