"""A replica with an untrustworthy log rejoins under a new id, and never destroys the only copy of a write."""

import asyncio
import copy
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from raftkv.engine.membership import rejoin
from raftkv.engine.snapshots import manager
from raftkv.engine.storage import directory
from raftkv.engine.storage.errors import LogCorrupted, NoSpaceForSnapshot
from raftkv.engine.storage.files import encode_fields
from raftkv.engine.storage.state.incoming import IncomingSnapshot
from raftkv.raft import membership
from raftkv.replica import NotDone, OutcomeUnknown, Replica, State, Stopped, command
from raftkv.replica.testing import SimulatedCluster, Simulation
from tests.support.storage.closed_node import fingerprint
from tests.support.workloads.bank import until

pytestmark = pytest.mark.raftkv_seeds(1)

#: Virtual seconds that are enough for a rejoin.
REJOIN_SECONDS = 5


class Counter(State):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


Cluster = SimulatedCluster[Any]


async def started(simulation: Simulation, **settings: Any) -> tuple[Cluster, list[int]]:
    """Return a cluster that has counted to 1, and its numbers with the leader first."""
    cluster = await simulation.start(Counter, **settings)
    await asyncio.sleep(2)  # the log gets the addresses
    leader = await cluster.leader()
    await cluster[leader].apply(Counter.add)
    await asyncio.sleep(0.5)
    return cluster, sorted(cluster.ids, key=lambda number: number != leader)


def path_of(cluster: Cluster, number: int) -> Path:
    return Path(cluster[number]._config.data_dir)


def files_of(cluster: Cluster, number: int) -> dict[Path, bytes]:
    files = path_of(cluster, number).rglob("*")
    return {file: file.read_bytes() for file in files if file.is_file() and file.name != "RESERVE"}


def directories(cluster: Cluster, number: int, kind: str) -> list[Path]:
    return list(path_of(cluster, number).glob(f"{kind}-*"))


def hit_corruption(*_: object) -> None:
    raise LogCorrupted(7, "row checksum mismatch")


def corrupt_running_log(cluster: Cluster, number: int) -> None:
    vars(cluster._logs[number])["load"] = hit_corruption
    cluster[number]._node.loop.run(hit_corruption)


async def corrupt_log(cluster: Cluster, number: int) -> None:
    """Kill a replica, and make its log unreadable."""
    await cluster.crash(number)
    vars(cluster._logs[number])["load"] = hit_corruption


def copy_disk(cluster: Cluster, number: int) -> Callable[[], Awaitable[None]]:
    """Copy the disk of a replica that has no open database. Return a function that puts the copy back."""
    path = path_of(cluster, number)
    files = shutil.copytree(path, cluster._directory / "copy", ignore=shutil.ignore_patterns("RESERVE"))
    log = copy.deepcopy(cluster._logs[number])

    async def put_back() -> None:
        await cluster.crash(number)
        shutil.rmtree(path)
        files.rename(path)
        cluster._logs[number] = log
        await cluster.restart(number)

    return put_back


async def rejoined(cluster: Cluster, number: int, old_id: int) -> int:
    """Wait until a replica is one of three voters under a new id, and return that id."""

    def votes() -> bool:
        suffrages = {member.id: member.suffrage for member in cluster[number].members}
        has_new_id = cluster[number].id in suffrages.keys() - {old_id}
        return has_new_id and list(suffrages.values()) == ["voter"] * 3

    await until(lambda: votes() and not directories(cluster, number, "replaced"))
    return int(cluster[number].id)


async def count_at(replica: Replica[Counter]) -> int:
    await replica.ready()
    return await replica.read(lambda counter: counter.count)


async def refusal_at_start(cluster: Cluster, number: int) -> str:
    """Start a replica, and return its startup error, or "" if it starts."""
    try:
        await cluster.restart(number)
    except Stopped as refusal:
        return str(refusal)
    return ""


@pytest.mark.slow
@pytest.mark.parametrize("name", ["FORMAT", "STATE"])
async def test_a_replica_with_a_corrupt_file_replaces_itself(simulation: Simulation, name: str) -> None:
    cluster, (_, victim, _) = await started(simulation)
    await cluster.crash(victim)
    (path_of(cluster, victim) / name).write_bytes(bytes(20))
    await cluster.restart(victim)
    assert await rejoined(cluster, victim, victim) == 4
    assert await count_at(cluster[victim]) == 1
    assert not directories(cluster, victim, "kept")


async def test_a_replica_with_an_older_format_does_not_replace_itself(simulation: Simulation) -> None:
    cluster, (_, victim, _) = await started(simulation)
    await cluster.crash(victim)
    path = path_of(cluster, victim)
    current = (path / "FORMAT").read_bytes()
    for content in (b"raftkv 3\n", encode_fields({"format": 11, "level": 1, "needs": "0.1.0"})):
        (path / "FORMAT").write_bytes(content)
        before = fingerprint(path)
        with pytest.raises(Stopped, match="does not support format"):
            await cluster.restart(victim)
        assert fingerprint(path) == before
    (path / "FORMAT").write_bytes(current)
    await cluster.restart(victim)
    assert await count_at(cluster[victim]) == 1


@pytest.mark.slow
async def test_a_leader_that_hits_corruption_is_replaced_and_its_watchers_continue(
    simulation: Simulation,
) -> None:
    cluster, (leader, other, _) = await started(simulation)
    counts = cluster[leader].watch(lambda counter: counter.count)
    assert await anext(counts) == 1
    corrupt_running_log(cluster, leader)
    await rejoined(cluster, leader, leader)
    await cluster[other].apply(Counter.add)
    assert await anext(counts) == 2


@pytest.mark.slow
async def test_a_replica_on_an_old_copy_replaces_itself(simulation: Simulation) -> None:
    cluster, (leader, victim, _) = await started(simulation)
    await cluster.crash(victim)
    put_back = copy_disk(cluster, victim)
    await cluster.restart(victim)
    await cluster[leader].apply(Counter.add)
    await asyncio.sleep(2)
    await put_back()
    await rejoined(cluster, victim, victim)
    assert await count_at(cluster[victim]) == 2


@pytest.mark.slow
async def test_without_auto_rejoin_a_corrupt_replica_does_not_start(simulation: Simulation) -> None:
    cluster, (_, victim, _) = await started(simulation, auto_rejoin=False)
    await corrupt_log(cluster, victim)
    assert "the log is corrupt" in await refusal_at_start(cluster, victim)
    await cluster.wipe(victim)


@pytest.mark.slow
async def test_a_storage_that_keeps_the_old_log_gets_no_new_id_to_run_with(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, (_, victim, _) = await started(simulation)
    with monkeypatch.context() as patch:
        patch.setattr(cluster, "_open_log", lambda number, _is_new: cluster._logs[number])
        patch.setattr(cluster, "_on_end", lambda *_: None)
        await cluster.restart(victim)
        cluster[victim]._engine.disks.data_dir.mark_lost("a test")
        cluster[victim]._node.loop.run(hit_corruption)
        with pytest.raises(Stopped, match="its old log is stored elsewhere"):
            await cluster[victim].serve_forever()
        await asyncio.sleep(1)
    await cluster.restart(victim)
    assert await rejoined(cluster, victim, victim) == 4


async def test_old_files_are_kept_while_the_new_id_is_a_learner(simulation: Simulation) -> None:
    """With the third replica cut off, the new id receives the log but cannot be promoted."""
    cluster, (_, victim, other) = await started(simulation)
    await corrupt_log(cluster, victim)
    await cluster.restart(victim)
    await until(lambda: cluster[victim].id and cluster[victim]._engine.group.leader_id)
    cluster.partition(other)
    await asyncio.sleep(1)
    assert cluster[victim]._engine.group.core.committed_membership.learners == (4,)
    assert directories(cluster, victim, "replaced")


@pytest.mark.slow
async def test_old_files_are_deleted_to_free_space_for_the_snapshot(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cluster, (leader, victim, _) = await started(simulation)
    for _ in range(20):
        await cluster[leader].apply(Counter.add)
    await until(cluster[leader]._engine.compact(0))

    def on_small_disk(*arguments: Any, **options: Any) -> IncomingSnapshot:
        if directories(cluster, victim, "replaced"):
            raise NoSpaceForSnapshot(missing_bytes=1000, reserved_bytes=0, free_bytes=0)
        return IncomingSnapshot(*arguments, **options)

    monkeypatch.setattr(manager, "IncomingSnapshot", on_small_disk)
    await corrupt_log(cluster, victim)
    await cluster.restart(victim)
    await rejoined(cluster, victim, victim)
    assert "former id to free space" in caplog.text


@pytest.mark.slow
async def test_rejoins_amid_crashes_and_partitions_lose_no_write(simulation: Simulation) -> None:
    cluster, (victim, _, _) = await started(simulation)
    acknowledged = [1]

    async def write(replica: Replica[Counter]) -> None:
        while True:
            with suppress(NotDone, OutcomeUnknown):
                acknowledged.append(await replica.apply(Counter.add))
            await asyncio.sleep(0.3)

    cluster.run(write)
    async with cluster.faults():
        for _ in range(3):
            await corrupt_log(cluster, victim)
            await asyncio.sleep(simulation.random.uniform(1, 12))
    await rejoined(cluster, victim, victim)
    assert len(set(acknowledged)) == len(acknowledged)
    assert max(acknowledged) <= await count_at(cluster[victim])


# -- the safety rules -------------------------------------------------------------------------


async def test_files_are_untouched_until_the_admission_is_committed(simulation: Simulation) -> None:
    """The leader briefly stays in office, so it can append the admission but not commit it."""
    cluster, (leader, victim, other) = await started(simulation, election_timeout_ms=2000)
    await corrupt_log(cluster, victim)
    files = files_of(cluster, victim)
    await cluster.restart(victim)
    await asyncio.sleep(1.9)  # the leader waits for an election timeout before it replaces a member
    await cluster.crash(other)
    await until(lambda: cluster[leader]._engine.group.core.membership.learners)
    await asyncio.sleep(REJOIN_SECONDS)
    assert files_of(cluster, victim) == files, "the files are changed without a majority"
    await cluster.heal()
    await rejoined(cluster, victim, victim)


async def test_a_corrupt_replica_bootstraps_no_cluster_with_empty_ones(simulation: Simulation) -> None:
    cluster, (victim, *others) = await started(simulation)
    await corrupt_log(cluster, victim)
    files = files_of(cluster, victim)
    for number in others:
        await cluster.wipe(number)
    await cluster.heal()
    await asyncio.sleep(REJOIN_SECONDS)
    assert [replica.id for replica in cluster] == [None] * 3, "a second cluster formed"
    assert files_of(cluster, victim) == files
    for number in cluster.ids:
        await cluster.wipe(number)


async def test_a_rejoined_replica_gets_a_new_id(simulation: Simulation) -> None:
    cluster, (leader, _, _) = await started(simulation)
    await corrupt_log(cluster, leader)
    await cluster.restart(leader)
    await until(lambda: cluster[leader].id)
    assert cluster[leader].id == 4, "the old id votes with an empty log"


async def test_a_copy_taken_during_a_rejoin_gets_another_id(simulation: Simulation) -> None:
    cluster, (_, victim, _) = await started(simulation)
    await corrupt_log(cluster, victim)
    await cluster.restart(victim)
    put_back = copy_disk(cluster, victim)
    assert await rejoined(cluster, victim, victim) == 4
    await put_back()
    await until(lambda: cluster[victim].id)
    assert cluster[victim].id == 5, "an id that has voted starts again with an empty log"


async def test_a_corrupt_replica_joins_no_other_cluster(simulation: Simulation) -> None:
    cluster, (_, victim, _) = await started(simulation)
    await corrupt_log(cluster, victim)
    (path_of(cluster, victim) / "COMMITTED").unlink()
    put_back = copy_disk(cluster, victim)
    for number in cluster.ids:
        await cluster.wipe(number)
    await cluster.heal()
    await cluster[victim].ready()
    await put_back()
    await asyncio.sleep(REJOIN_SECONDS)
    assert cluster[victim].id is None, "it has joined another cluster"
    await cluster.wipe(victim)


async def test_files_of_an_unknown_cluster_are_kept(simulation: Simulation) -> None:
    cluster, (_, victim, _) = await started(simulation)
    await cluster.crash(victim)
    (path_of(cluster, victim) / "IDENTITY").unlink()
    await cluster.restart(victim)
    await rejoined(cluster, victim, victim)
    assert directories(cluster, victim, "kept"), "files of an unknown cluster are deleted"


async def test_old_files_are_kept_until_the_new_id_votes(simulation: Simulation) -> None:
    cluster, (_, victim, _) = await started(simulation)
    await corrupt_log(cluster, victim)
    await cluster.restart(victim)
    await until(lambda: cluster[victim].id)
    cluster.partition(victim)
    await cluster.restart(victim)
    await asyncio.sleep(2)
    assert directories(cluster, victim, "replaced"), "the old files are deleted before the new id votes"
    await cluster.heal()
    assert await rejoined(cluster, victim, victim) == 4


async def lose_a_write(simulation: Simulation) -> tuple[Cluster, int]:
    """Return a cluster that has lost a write, and the corrupt replica that has it and is down.

    The leader's partner returns on an old copy, and elects the third replica, which was away.
    """
    cluster, (leader, partner, away) = await started(simulation)
    await cluster.crash(partner)
    put_back = copy_disk(cluster, partner)
    await cluster.restart(partner)
    await cluster[partner].ready()
    await cluster.crash(away)
    await cluster[leader].apply(Counter.add)
    await asyncio.sleep(0.5)
    await corrupt_log(cluster, leader)
    await put_back()
    await cluster.restart(away)
    assert await count_at(cluster[away]) == 1
    vars(cluster)["_on_end"] = lambda *_: None  # the corrupt replica is expected to stop
    return cluster, leader


async def drop_entries(cluster: Cluster) -> None:
    leader = cluster[await cluster.leader()]
    for _ in range(5):
        await leader.apply(Counter.add)
    await until(leader._engine.compact(0))


async def check_start_keeps_files(cluster: Cluster, number: int) -> None:
    files = files_of(cluster, number)
    await refusal_at_start(cluster, number)
    await asyncio.sleep(REJOIN_SECONDS)
    assert files.items() <= files_of(cluster, number).items(), "the only copy of a write is given up"


async def test_the_only_copy_of_a_write_is_kept(simulation: Simulation) -> None:
    cluster, victim = await lose_a_write(simulation)
    await cluster[await cluster.leader()].transfer_leadership()
    await check_start_keeps_files(cluster, victim)
    await cluster.wipe(victim)


async def test_the_only_copy_is_kept_after_the_leader_compacts_its_log(simulation: Simulation) -> None:
    cluster, victim = await lose_a_write(simulation)
    await drop_entries(cluster)
    await check_start_keeps_files(cluster, victim)
    await cluster.wipe(victim)


async def test_a_divergence_is_remembered_when_no_leader_can_detect_it(simulation: Simulation) -> None:
    cluster, victim = await lose_a_write(simulation)
    await check_start_keeps_files(cluster, victim)
    await cluster[await cluster.leader()].transfer_leadership()
    await drop_entries(cluster)
    await check_start_keeps_files(cluster, victim)
    await cluster.wipe(victim)


async def test_a_diverged_replica_does_not_rejoin(simulation: Simulation) -> None:
    cluster, (_, victim, _) = await started(simulation)
    cluster[victim]._engine.disks.data_dir.mark_diverged("this node may have the only copy")
    await cluster.crash(victim)
    (path_of(cluster, victim) / "FORMAT").write_bytes(b"")
    assert "the only copy" in await refusal_at_start(cluster, victim), "the mark is ignored"
    await cluster.wipe(victim)


async def test_a_rejoin_does_not_bring_back_a_removed_replica(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That holds even if the cluster has forgotten the removal, as it does after many later ones."""
    monkeypatch.setattr(membership, "REMOVED_MAX", 0)
    cluster, (leader, victim, _) = await started(simulation)
    await corrupt_log(cluster, victim)
    await cluster[leader].remove(victim)
    await cluster.restart(victim)
    await asyncio.sleep(REJOIN_SECONDS)
    assert len(cluster[leader].members) == 2, "a removed replica is back"
    assert await cluster[leader].add(f"replica{victim}:1") == 4
    await rejoined(cluster, victim, victim)


@pytest.mark.slow
async def test_a_removed_replica_waits_outside_and_is_added_again_any_number_of_times(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rejoin, "_REJOINS_MAX", 0)
    cluster, (leader, victim, _) = await started(simulation)
    await cluster[victim].remove(victim)
    await until(lambda: cluster[victim].id is None)
    with pytest.raises(NotDone):
        await cluster[victim].apply(Counter.add)
    assert await cluster[leader].add(f"replica{victim}:1") == 4
    await rejoined(cluster, victim, victim)
    await cluster[leader].remove(4)
    await until(lambda: cluster[victim].id is None)


@pytest.mark.slow
async def test_a_fourth_rejoin_in_a_day_is_rejected(simulation: Simulation) -> None:
    cluster, (_, victim, _) = await started(simulation)
    node_id = victim
    for _ in range(3):
        await corrupt_log(cluster, victim)
        await cluster.restart(victim)
        node_id = await rejoined(cluster, victim, node_id)
    await corrupt_log(cluster, victim)
    assert "its disk may be failing" in await refusal_at_start(cluster, victim), "rejoins never end"
    path = path_of(cluster, victim)
    salvage = directory.read_salvage(path)
    next_day_ms = salvage.rejoins_ms[0] + 24 * 3600 * 1000
    assert rejoin.rejoins_after("", path, salvage, next_day_ms) == [*salvage.rejoins_ms[1:], next_day_ms]
    (path / "REJOINS").unlink()


class Tape:
    content = b""

    def apply(self, data: bytes, _time_ms: int) -> None:
        self.content += data

    def snapshot(self) -> bytes:
        return self.content

    def restore(self, data: bytes) -> None:
        self.content = data


async def test_a_rejoin_applies_no_command_twice(simulation: Simulation) -> None:
    cluster = await simulation.start_bytes(Tape, log_tail_bytes=1 << 20)
    await cluster[1].propose(b"x")
    corrupt_running_log(cluster, 1)
    await rejoined(cluster, 1, 1)
    assert cluster[1]._state_machine.snapshot() == b"x", "commands are applied twice"
