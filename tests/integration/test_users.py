"""Users on a real node: the command line, a restart, and the way back in."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.cluster import Cluster
from tests.support.programs import run
from tests.support.wire import error_prefix


def test_an_operator_who_is_locked_out_gets_back_in(tmp_path: Path) -> None:
    with Cluster(tmp_path, node_count=1) as cluster:
        node = cluster.start_and_wait()
        node.ask("ACL", "SETUSER", "viewer", "on", ">secret", "+raft|info")
        node.ask("ACL", "SETUSER", "default", "reset")
        assert error_prefix(node.ask("PING")) == "NOAUTH"
        raftkv = (sys.executable, "-m", "raftkv")
        assert "leader" in run(
            *raftkv, "status", "--port", node.port, "--user", "viewer", "--password", "secret"
        )
        node.terminate()
        run(*raftkv, "check", node.data_dir)
        path = node.directory / "node.toml"
        settings = path.read_text()
        path.write_text(f"reset_default_user = true\n{settings}")
        cluster.start_and_wait()
        node.ask("ACL", "SETUSER", "default", "on", "nopass", "~*", "&*", "+@all")
        node.terminate()
        path.write_text(settings)
        assert cluster.start_and_wait().ask("ACL", "USERS") == [b"default", b"viewer"]
