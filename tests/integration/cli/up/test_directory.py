"""`raftkv up` checks everything before it starts a node, and suggests what to change."""

from __future__ import annotations

import json
import os
import socket
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.up.directory import ClusterDir, ClusterShape, toml_text
from raftkv.engine.config.settings import ConfigError
from raftkv.server.core.config.memory import default_memory
from raftkv.server.core.config.sources import config_from, read_toml
from tests.support.cli import raftkv
from tests.support.ports import free_port_run

PASSWORDS = st.text(st.characters(exclude_categories=["Cs"]) | st.sampled_from("\"'#\\=[]\n\r\x7f\u2028😀"))


def refusal(cwd: Path, *arguments: str, **settings: str) -> str:
    """Return the only line that `up` prints."""
    # Looking for free default ports would occupy them for a moment. Later options win.
    done = raftkv("up", "--standalone-port", "0", "--http-port", "0", *arguments, cwd=cwd, **settings)
    assert done.returncode == 2, done
    assert done.stdout == ""
    (line,) = done.stderr.splitlines()
    return line


@pytest.mark.parametrize(
    ("offset", "node_id", "use"), [(0, 1, "clients"), (1, 2, "clients"), (10_002, 3, "peers")]
)
def test_busy_port_is_named_and_leaves_the_directory_unbound(
    tmp_path: Path, offset: int, node_id: int, use: str
) -> None:
    """The port is checked before any node starts, so another one can be chosen."""
    port = free_port_run(3)
    with socket.create_server(("127.0.0.1", port + offset)):
        line = refusal(tmp_path, "--port", str(port), "--dir", "data")
    assert line.startswith(
        f"raftkv: port {port + offset}, which node {node_id} needs for {use}, is not available: "
    )
    assert sorted(each.name for each in (tmp_path / "data").iterdir()) == ["up.lock"]


@pytest.mark.parametrize(
    ("option", "offset", "use"),
    [("--standalone-port", 4, "standalone clients"), ("--sentinel-port", 7, "Sentinel")],
)
def test_busy_port_that_was_asked_for_is_an_error(tmp_path: Path, option: str, offset: int, use: str) -> None:
    port = free_port_run(9)
    options = ("--port", str(port), "--standalone-port", str(port + 3), "--sentinel-port", str(port + 6))
    with socket.create_server(("127.0.0.1", port + offset)):
        assert refusal(tmp_path, *options) == (
            f"raftkv: port {port + offset}, which node 2 needs for {use}, is not available: "
            f"Address already in use. Stop its user, or choose another {option}"
        )


def test_sentinel_needs_standalone_ports(tmp_path: Path) -> None:
    assert refusal(tmp_path, "--sentinel-port", str(free_port_run(3))) == (
        "raftkv: --sentinel-port: needs standalone ports: choose free ones with --standalone-port"
    )


def test_directory_of_another_cluster_is_refused(tmp_path: Path) -> None:
    """The directory was created for other nodes or ports."""
    directory = ClusterDir(tmp_path / "data", ClusterShape(nodes=3, port=7101))
    directory.save_shape()
    directory.close()
    assert refusal(tmp_path, "--port", "7201", "--dir", "data") == (
        "raftkv: data was created for 3 nodes on ports 7101 to 7103, not for 3 nodes on ports 7201 to 7203. "
        "Use --nodes 3 --port 7101, or choose another directory with --dir"
    )
    assert "not for 1 node on port 7101. " in refusal(
        tmp_path, "--nodes", "1", "--port", "7101", "--dir", "data"
    )


def test_directory_of_something_else_is_refused(tmp_path: Path) -> None:
    """Other files must not be mixed with those of a cluster."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "letters").touch()
    assert refusal(tmp_path, "--dir", "data").startswith(
        "raftkv: data was not created by raftkv up: it has no cluster.json, but contains letters. "
    )


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"format": 1, "nodes": "x", "port": 1}'])
def test_damaged_cluster_file_is_refused(tmp_path: Path, text: str) -> None:
    """Otherwise it could start as another cluster."""
    (tmp_path / "cluster.json").write_text(text)
    with pytest.raises(ConfigError, match=r"cluster\.json is damaged"):
        ClusterDir(tmp_path, ClusterShape(nodes=3, port=7001))


def test_newer_cluster_file_is_refused_by_name(tmp_path: Path) -> None:
    """A later release may use another format."""
    (tmp_path / "cluster.json").write_text(json.dumps({"format": 2, "nodes": 3, "port": 7001}))
    with pytest.raises(ConfigError, match="has format 2, but this raftkv supports 1"):
        ClusterDir(tmp_path, ClusterShape(nodes=3, port=7001))


def test_unfinished_binding_counts_as_empty(tmp_path: Path) -> None:
    """An `up` that was killed before the file was complete has not created a cluster."""
    (tmp_path / "cluster.json.new").write_text('{"form')
    shape = ClusterShape(nodes=1, port=7001)
    ClusterDir(tmp_path, shape).save_shape()
    ClusterDir(tmp_path, shape).close()


def test_locked_directory_is_refused_with_its_holder(tmp_path: Path) -> None:
    """The lock ends with the process that holds it."""
    directory = ClusterDir(tmp_path / "data", ClusterShape(nodes=3, port=7001))
    assert refusal(tmp_path, "--dir", "data") == (
        f"raftkv: data is in use by another raftkv up (process {os.getpid()})"
    )
    directory.close()


@pytest.mark.parametrize("setting", ["port=7", "node_id=2", "node-id=2", "data_dir=/x", "bind=::1"])
def test_set_may_not_change_what_up_decides(tmp_path: Path, setting: str) -> None:
    """Ports, members and directories are set by `up`."""
    key = setting.partition("=")[0].replace("-", "_")
    options = "--nodes, --port, --standalone-port, --sentinel-port, --http-port and --dir"
    expected = f"raftkv: {key}: is set by raftkv up from {options}"
    assert refusal(tmp_path, "--dir", "data", "--set", setting) == expected


def test_environment_may_not_change_what_up_decides(tmp_path: Path) -> None:
    """A node must not get another node's port by inheritance."""
    assert refusal(tmp_path, "--dir", "data", RAFTKV_PORT="7").startswith("raftkv: port: is set by")


def test_wrong_set_is_refused_before_any_start(tmp_path: Path) -> None:
    """The error is that of `serve`, but it is printed once."""
    assert refusal(tmp_path, "--set", "slice_ms") == "raftkv: --set: 'slice_ms' must be KEY=VALUE"
    assert "there is no setting 'slicems'" in refusal(tmp_path, "--set", "slicems=1")
    assert refusal(tmp_path, "--set", "slice_ms=0").startswith("raftkv: --slice-ms: '0' is invalid")


def test_ports_beyond_the_last_are_refused(tmp_path: Path) -> None:
    """Peer ports are 10000 higher."""
    assert "port 65536" in refusal(tmp_path, "--port", "55534")
    assert "port 65536" in refusal(tmp_path, "--port", "55536", "--nodes", "1")
    assert not (tmp_path / "raftkv-data").exists()


def test_node_configuration_is_what_was_asked_for(tmp_path: Path) -> None:
    """The configuration file has the node's own ports, all members, and the given settings."""
    directory = ClusterDir(tmp_path / 'a "quoted" dir', ClusterShape(nodes=2, port=7301))
    texts = directory.config_texts(
        {"RAFTKV_SLICE_MS": "4", "HOME": "/"}, {"log_level": "debug", "batch_wait_ms": "0.25"}
    )
    directory.close()
    assert sorted(texts) == [1, 2]
    config = config_from(read_toml(texts[2].encode(), name="node2.toml"), {}, {})
    assert (config.node_id, config.port, config.peer_port) == (2, 7302, 17302)
    assert [member.address for member in config.members] == ["127.0.0.1:7301", "127.0.0.1:7302"]
    assert config.data_dir == str(tmp_path / 'a "quoted" dir' / "node2")
    assert (config.slice_ms, config.log_level, config.batch_wait_ms) == (4, "debug", 0.25)


def test_the_nodes_of_all_shards_share_the_memory_unless_it_is_given(tmp_path: Path) -> None:
    directory = ClusterDir(tmp_path, ClusterShape(nodes=3, port=7301, shards=2))
    directory.close()
    share_mb = max(256, (default_memory() >> 20) // 6)
    assert f'memory = "{share_mb}mb"' in directory.config_texts({}, {})[6]
    assert f"memory = {1 << 30}" in directory.config_texts({}, {"memory": "1gb"})[6]


def test_any_password_reaches_the_nodes(tmp_path: Path) -> None:
    """From the environment or --set, through the TOML file of the node."""
    directory = ClusterDir(tmp_path, ClusterShape(nodes=1, port=7301))

    @given(PASSWORDS, st.booleans())
    def check(password: str, is_set: bool) -> None:
        environ = {} if is_set else {"RAFTKV_REQUIREPASS": password}
        (text,) = directory.config_texts(environ, {"requirepass": password} if is_set else {}).values()
        assert config_from(read_toml(text.encode(), name="node1.toml"), {}, {}).requirepass == password

    check()
    directory.close()


def test_toml_is_read_back_as_written() -> None:
    """Strings with quotes, backslashes and other alphabets, numbers and truth values."""
    table: dict[str, object] = {
        "a": 'x"\\é',
        "b": 0.5,
        "c": 1 << 30,
        "d": True,
        "members": [{"id": 1, "host": "é"}],
    }
    assert read_toml(toml_text(table).encode(), name="x") == table
