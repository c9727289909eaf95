"""`raftkv export` takes a temporary backup, which must not interfere with real ones."""

from __future__ import annotations

import pytest

from tests.simulation.nodes.world import World, scenario

pytestmark = pytest.mark.slow


@scenario
async def test_an_export_does_not_count_as_a_backup(world: World) -> None:
    """It would silence the alert for missing backups."""
    (node,) = await world.form("a")
    assert node.server is not None
    await world.cli("export", world.path / "dump.rdb", "--node", node.address)
    assert node.server.backups.completed_s == 0, "counted"
    await world.cli("backup", world.path / "archive", "--node", node.address)
    assert node.server.backups.completed_s > 0
