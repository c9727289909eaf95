"""A follower that was down catches up from the log, which the other nodes retain while they have space."""

import asyncio
import signal
import time
from dataclasses import replace
from typing import Any, Final

import pytest

from raftkv.backup import archiver, source
from raftkv.engine.group import log_holds
from raftkv.engine.snapshots import backups
from raftkv.engine.storage.state import snapshots
from raftkv.raft.types import Entry
from tests.support.simulator.disk import outside
from tests.support.simulator.machine import Machine
from tests.support.simulator.world import World, scenario

MB: Final = 1 << 20
VALUE_BYTES: Final = MB // 8


async def store(world: World, machine: Machine, size_mb: int) -> None:
    """Set the first keys to incompressible values."""
    for key in range(size_mb * MB // VALUE_BYTES):
        assert await machine.call("SET", key, world.random.randbytes(VALUE_BYTES)) == b"OK"


async def until_logs_are_freed(world: World, group: list[Machine]) -> None:
    await world.until(lambda: all(each.disk.used_bytes("data/log") < MB for each in group), "the logs shrink")


async def bootstrap_with_absent_follower(world: World) -> list[Machine]:
    """Return a cluster with 10 MB of data. Its last node is down, and has missed 2 MB."""
    group = await world.bootstrap(flush_bytes_max="256kb", disk_free_min="8mb")
    await store(world, group[0], 10)
    await until_logs_are_freed(world, group)
    await group[2].stop()
    await store(world, group[0], 2)
    await asyncio.sleep(3)
    assert all(each.disk.used_bytes("data/log") > 2 * MB for each in group[:2])
    return group


@pytest.mark.slow
@scenario
async def test_the_log_is_retained_through_restarts_and_a_leader_change(world: World) -> None:
    leader, follower, absent = group = await bootstrap_with_absent_follower(world)
    for machine in (follower, leader):
        machine.restart()
        await asyncio.sleep(2)
        await world.write(machine)
    await leader.stop()
    absent.start()
    await world.write(absent, 20)
    leader.start()
    await world.check_equal(group)
    assert world.logged("snapshot_offered") == []
    await store(world, leader, 1)
    await until_logs_are_freed(world, group)


@pytest.mark.slow
@scenario
async def test_removing_the_absent_member_frees_the_log(world: World) -> None:
    leader, follower, absent = await bootstrap_with_absent_follower(world)
    await world.cli("member", "remove", absent.identity.node_id, node=leader)
    await until_logs_are_freed(world, [leader, follower])


@pytest.mark.slow
@scenario
async def test_disks_that_fill_up_simultaneously_free_the_log_and_reject_no_write(world: World) -> None:
    *running, absent = group = await bootstrap_with_absent_follower(world)
    for machine in running:
        machine.disk.leave_free(machine.engine.disks.space.free_bytes_min - MB // 2)
    await until_logs_are_freed(world, running)
    await world.write(running[0])
    assert world.logged("disk_low") == world.logged("writes_rejected") == []
    world.heal()
    absent.start()
    await world.check_equal(group)


@pytest.mark.slow
@scenario
async def test_corruption_in_the_retained_log_reaches_no_follower(world: World) -> None:
    """The leader detects the corruption when the follower returns. The other node's log is used instead."""
    leader, _, absent = group = await bootstrap_with_absent_follower(world)
    database = leader.engine.disks.log_store.database
    outside(database.flush)
    table = max((leader.disk.path / "data/log").glob("*.sst"), key=lambda file: file.stat().st_size)
    with table.open("r+b") as file:
        file.seek(table.stat().st_size // 2)
        file.write(bytes(100))
    absent.start()
    await world.event("rejoin", on=leader)
    await world.until_healthy(group)
    await world.check_equal(group)
    assert world.logged("snapshot_installed", on=absent) == []


@pytest.mark.slow
@scenario
async def test_a_backup_holds_the_log_while_a_large_snapshot_is_verified(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Times are scaled down so that verification outlasts both a log hold and the base timeout."""
    monkeypatch.setattr(log_holds, "HOLD_SECONDS", 1)
    monkeypatch.setattr(archiver, "_RENEWAL_SECONDS", 0.2)
    monkeypatch.setattr(source, "_BEGIN_SECONDS_MAX", 1)
    monkeypatch.setattr(source, "_BEGIN_BYTES_PER_SECOND", 10)
    (node,) = await world.bootstrap("a", flush_commands_max=2)
    await world.write(node)
    await world.compact([node])
    monkeypatch.setattr(snapshots, "verify_table", lambda *_, **__: time.sleep(3))
    agent = world.spawn("backup", world.path / "archive", node=node)
    await world.event(text="to verify its snapshot")
    index = node.engine.group.commit_index
    await store(world, node, 1)
    await asyncio.sleep(2.5)
    assert node.engine.retention.first_index <= index + 1
    assert (await world.wait(agent)).returncode == 0


@pytest.mark.slow
@scenario
async def test_a_backup_keeps_its_snapshot_while_the_preceding_log_is_archived(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Times are scaled down so that archiving the log outlasts the node's patience with an idle client."""
    monkeypatch.setattr(backups, "_LIMITS", replace(backups._LIMITS, abandon_ms=1000))
    monkeypatch.setattr(archiver, "_RENEWAL_SECONDS", 0.2)

    async def read_slowly(*arguments: Any) -> list[Entry] | None:
        await asyncio.sleep(1.5)
        return await source.read_entries(*arguments)

    monkeypatch.setattr(archiver, "read_entries", read_slowly)
    (node,) = await world.bootstrap("a")
    await world.write(node)
    agent = world.spawn("backup", world.path / "archive", "--follow", "--snapshot-every=2s", node=node)
    await world.event(text="stored snapshot")
    await world.event(text="stored snapshot")  # only this one has a preceding log
    assert world.logged(text="the client stopped reading") == []
    agent.send_signal(signal.SIGTERM)
    assert (await world.wait(agent)).returncode == 0


@pytest.mark.slow
@scenario
async def test_a_restart_keeps_the_entries_that_a_backup_agent_needs(world: World) -> None:
    (node,) = await world.bootstrap("a", flush_bytes_max="256kb", log_tail_bytes="1kb")
    await world.write(node)
    first = node.engine.group.commit_index + 1
    hold = "RAFT", "BACKUP", "HOLD", node.engine.admission.cluster_id.hex(), "agent"
    assert await node.call(*hold, first) == b"OK"
    await store(world, node, 2)
    await asyncio.sleep(2)
    node.restart()
    await world.write(node)
    await asyncio.sleep(5)
    assert node.engine.retention.first_index <= first
    assert await node.call(*hold, 0) == b"OK"
    await world.until(lambda: node.engine.retention.first_index > first, "the log shrinks")
    await world.until(lambda: not (node.data_dir / "HOLDS").exists())
