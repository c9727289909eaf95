"""An operator reclaims the disk space of deleted values."""

from __future__ import annotations

import pytest

from tests.simulation.nodes.world import World, scenario

pytestmark = pytest.mark.slow


@scenario
async def test_defragmentation_frees_deleted_values_and_keeps_the_log(world: World) -> None:
    leader, *_ = group = await world.bootstrap(log_tail_bytes="16mb")
    assert await leader.call("MSET", "large", world.random.randbytes(500_000), "small", "value") == b"OK"
    for machine in group:
        assert await machine.call("EXISTS", "large") == 1
        await machine.call("RAFT", "SNAPSHOT")
    assert await leader.call("DEL", "large") == 1
    await world.until(lambda: not leader.engine.group.machine.needs_cleanup(0), "the pages are deleted")
    await world.write(leader)
    for machine in group:
        assert await machine.call("EXISTS", "large") == 0
        assert await machine.call("RAFT", "DEFRAG") > 490_000
        assert await machine.call("GET", "small") == b"value"
        assert b"log_first_index:1\r\n" in await machine.call("RAFT", "INFO")


@scenario
async def test_defragmentation_is_refused_while_a_backup_pins_the_files(world: World) -> None:
    (node,) = await world.bootstrap("a")
    backup = await node.connect()
    backup.send([("RAFT", "BACKUP", "BEGIN")])
    await backup.receive(world.now + 10)
    assert "backup or export is running" in str(await node.call("RAFT", "DEFRAG"))
