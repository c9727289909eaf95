"""Restoring a backup before a node's first start."""

from __future__ import annotations

import asyncio
from pathlib import Path

from raftkv.backup.archive.archive import Archive
from raftkv.backup.archive.timeline import RestoreTarget
from raftkv.backup.first_start import RestoreRequest, restore_if_new
from raftkv.engine.config.addresses import Member
from raftkv.engine.storage.directory import read_identity
from raftkv.server.core.config.settings import ServerConfig
from tests.support.ports import free_ports
from tests.support.wire import LOOPBACK
from tests.unit.server.running import running_node


def test_a_running_cluster_is_remembered_instead_of_restored(tmp_path: Path) -> None:
    """If that cluster fails before the node has joined it, the node must not bootstrap an empty one."""
    for letter in "ab":  # no choice between them is needed
        Archive(str(tmp_path / "archive")).register(letter * 32)
    path = tmp_path / "new"
    port, peer_port = free_ports(2)
    request = RestoreRequest(
        lambda: Archive(str(tmp_path / "archive")), RestoreTarget(), cluster="", superseded=()
    )

    async def run() -> None:
        async with running_node(tmp_path) as node:
            members = (node.config.member, Member(2, LOOPBACK, port, peer_port=peer_port))
            config = ServerConfig(
                node_id=2, members=members, port=port, peer_port=peer_port, data_dir=str(path)
            )
            await asyncio.to_thread(restore_if_new, request, config)
            identity = read_identity(path)
            assert (identity.seen_cluster_id, identity.restored) == (node.server.status().cluster_id, b"")

    asyncio.run(run())
