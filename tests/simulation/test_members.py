"""Nodes that lose their directories, names that mislead, and lists of members that differ, in virtual time.

Each scenario ends with one cluster that has all acknowledged writes, or with a wait that names its remedy.
For more seeds, pass `--raftkv-seeds=100`.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from raftkv.replica import Stopped
from raftkv.replica.testing import Simulation
from tests.simulation.library import Bank, settled
from tests.simulation.machines import Machines

pytestmark = pytest.mark.raftkv_seeds(1)

NO_MAJORITY = "start a majority of the voters"


@pytest.fixture
def machines(
    simulation: Simulation, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> Machines:
    # With their real reserves, the directories of one seed would take 9 GB.
    monkeypatch.setattr("raftkv.engine.storage.directory._RESERVE_BYTES", 4096)
    caplog.set_level("INFO")
    machines = Machines(tmp_path, simulation.random, lambda: caplog.text)
    # The replicas must stop inside the simulation's event loop, which is closed before fixtures end.
    simulation._stack.push_async_callback(lambda: machines.crash("".join(machines.running)))
    return machines


# -- one node is wiped --


async def test_a_wiped_leader_replaces_itself(simulation: Simulation) -> None:
    cluster = await simulation.start(Bank)
    number = await cluster.leader()
    await cluster[number].apply(Bank.increment)
    await cluster.wipe(number)
    await cluster.restart(number)
    assert await settled(cluster[number].read, Bank.counted) == 1
    while [each.id for each in cluster[number].members] != sorted({1, 2, 3, 4} - {number}):
        await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("step", ["nonce", "agreed", "cluster_id"])
async def test_a_node_is_wiped_during_the_bootstrap(machines: Machines, step: str) -> None:
    await machines.start("abc")
    await machines.until(lambda: getattr(machines.identity("a"), step), f"a has saved {step}", 0.001)
    await machines.wipe("a")
    await machines.start("a")
    await asyncio.sleep(3)
    if not any(machines.identity(each).cluster_id for each in "abc"):
        await machines.check_waiting("abc", "move the directories of all members away")
        await machines.wipe("abc")
        await machines.start("abc")
    await machines.check_whole("abc")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["second wipe", "leader restarts"])
@pytest.mark.parametrize("step", ["learners", "outgoing"])
async def test_a_replacement_is_interrupted(machines: Machines, step: str, fault: str) -> None:
    leader, wiped, _ = await machines.form()
    await machines.wipe(wiped)
    await machines.start(wiped)
    await machines.until(lambda: getattr(machines.membership(leader), step), f"there are {step}", 0.001)
    await asyncio.sleep(machines.random.uniform(0, 0.02))
    if fault == "second wipe":
        await machines.wipe(wiped)
    await machines.start(wiped if fault == "second wipe" else leader)
    await machines.check_whole("abc")


async def test_a_wiped_node_does_not_vote_under_its_old_id(machines: Machines) -> None:
    """With its old vote, it would elect the node that lacks the write."""
    leader, wiped, behind = await machines.form()
    await machines.crash(behind)
    await machines.write(leader)
    await machines.crash(leader)
    await machines.wipe(wiped)
    await machines.start(wiped + behind)
    await machines.check_waiting(wiped, NO_MAJORITY)
    await machines.start(leader)
    await machines.check_whole("abc")


# -- a majority is wiped --


@pytest.mark.parametrize("members", ["abc", "abcde"])
async def test_a_wiped_majority_waits_beside_the_leader(machines: Machines, members: str) -> None:
    wiped = (await machines.form(members))[len(members) // 2 :]
    await machines.wipe(wiped)
    await machines.start(wiped, members)
    await machines.check_waiting(wiped, NO_MAJORITY)


async def test_two_wiped_nodes_wait_until_a_quorum_returns(machines: Machines) -> None:
    await machines.form()
    await machines.crash("c")
    found_again = machines.disks["b"]
    await machines.wipe("ab")
    await machines.start("ab")
    await machines.check_waiting("ab", "waiting for node 3; c:1: Connection refused")
    await machines.start("c")
    await machines.check_waiting("ab", NO_MAJORITY)
    machines.disks["b"] = found_again
    await machines.start("b")
    await machines.check_whole("abc")


async def test_wiped_nodes_with_an_outdated_list_form_no_second_cluster(machines: Machines) -> None:
    """One of them was dialed by a member, and remembers that."""
    await machines.form("abcde")
    await machines.wipe("abc")
    await machines.start("a")
    await asyncio.sleep(3)
    await machines.crash("de")
    await machines.start("abc")
    await machines.check_waiting("abc", "but no member answers; start the members")


# -- an old directory returns --


async def test_an_old_directory_is_refused_after_the_replacement(machines: Machines) -> None:
    leader, wiped, _ = await machines.form()
    old = machines.disks[wiped]
    await machines.wipe(wiped)
    await machines.start(wiped)
    await machines.check_whole("abc")
    machines.disks[wiped] = old
    await machines.start(wiped)
    with pytest.raises(Stopped, match="removed"):
        await machines.running[wiped].serve_forever()
    await machines.write(leader)
    await machines.wipe(wiped)
    await machines.start(wiped)
    await machines.check_whole("abc")


@pytest.mark.slow
async def test_an_old_directory_cancels_a_replacement_in_progress(machines: Machines) -> None:
    leader, wiped, _ = await machines.form()
    old = machines.disks[wiped]
    await machines.wipe(wiped)
    await machines.start(wiped)
    await machines.until(lambda: machines.membership(leader).learners, "there is a learner")
    machines.disks[wiped] = old
    await machines.start(wiped)
    await machines.check_whole("abc")
    assert machines.membership(leader).voters == (1, 2, 3)


# -- addresses mislead --


async def test_a_second_process_does_not_replace_a_running_member(machines: Machines) -> None:
    _, member, _ = await machines.form()
    machines.names[member] = "x"
    await machines.start("x", host=member)
    await machines.check_waiting("x", "which is running; give each node an address of its own")
    await machines.check_whole("abc")


async def test_a_replacement_waits_until_its_name_resolves_to_it(machines: Machines) -> None:
    await machines.form()
    await machines.crash("c")
    await machines.start("x", host="c")
    await machines.check_waiting("x", "check the address and its name")
    machines.names["c"] = "x"
    await machines.check_whole("abx")


async def test_stale_names_do_not_lead_a_node_into_another_cluster(machines: Machines) -> None:
    """As when the pods of two shards get each other's former IP addresses."""
    await machines.form()
    await machines.crash("c")
    machines.names |= {"c": "x", "y": "a"}
    await machines.start("x", "xy")
    await machines.check_waiting("x", "the node there announces 'a:1'")
    del machines.names["y"]
    await machines.start("y", "xy")
    await machines.until(lambda: machines.membership("x").voters == (1, 2), "x and y form their own cluster")


@pytest.mark.slow
async def test_nodes_keep_their_ids_when_their_addresses_change(machines: Machines) -> None:
    await machines.form()
    await machines.crash("ab")
    disks = machines.disks
    disks["a"], disks["b"] = disks["b"], disks["a"]
    await machines.start("ab")
    await machines.check_whole("abc")
    await machines.crash("abc")
    disks |= {"x": disks["c"], "y": disks["a"], "z": disks["b"]}
    await machines.start("xyz", "xyz")
    await machines.check_whole("xyz")
    assert [machines.running[each].id for each in "xyz"] == [3, 2, 1]


async def test_a_copy_of_a_running_member_does_not_start(machines: Machines) -> None:
    await machines.form()
    await machines.crash("ab")
    machines.copy_disk("a", "b")
    await machines.start("a")
    (outcome,) = await asyncio.gather(machines.start("b"), return_exceptions=True)
    assert outcome is not None, "the copy has entered a cluster"
    assert "it is a copy of the directory of node 1, which runs at a:1" in str(outcome)


async def test_an_empty_node_waits_while_two_clusters_answer(machines: Machines) -> None:
    await machines.form("a")
    await machines.start("b", "b")
    await machines.start("c")
    await machines.check_waiting("c", "stop the nodes of the wrong cluster")
    await machines.crash("b")
    await machines.check_whole("ac")


async def test_a_restored_directory_joins_no_existing_cluster(machines: Machines) -> None:
    await machines.start("b", "ab")
    data_dir = machines.running["b"]._node._data_dir
    data_dir.save_identity(replace(machines.identity("b"), restored=bytes(16)))
    await machines.start("b", "ab")
    await machines.form("a")
    await machines.check_waiting("b", "would drop the data that was restored")


# -- the lists differ --


@pytest.mark.slow
async def test_the_member_list_adds_voters_but_removes_none(machines: Machines) -> None:
    """A node with the old list is wiped on the way. A shorter list removes nobody."""
    await machines.form()
    await machines.wipe("a")
    await machines.start("de", "abcde")
    await machines.start("a")
    await machines.check_whole("abcde")
    await machines.start("bc", "abcde")
    await machines.wipe("e")
    await machines.start("edcb")
    await machines.check_whole("abcde")


@pytest.mark.slow
async def test_an_unlisted_node_is_a_learner_until_it_is_listed(machines: Machines) -> None:
    await machines.start("dabc")
    await machines.check_whole("abc", learners="d")
    await machines.wipe("d")
    await machines.start("d")
    await machines.check_whole("abc", learners="d")
    await machines.start("d", "abcd")
    await machines.check_whole("abcd")


async def test_a_copy_of_a_waiting_directory_gets_a_new_id(machines: Machines) -> None:
    """It has none of the votes and entries of the id that its original has got since."""
    _, victim, _ = await machines.form()
    await machines.wipe(victim)
    await machines.start(victim)
    await machines.crash(victim)
    machines.copy_disk(victim, "z")
    await machines.start(victim)
    await machines.check_whole("abc")
    used_id = machines.running[victim].id
    await machines.crash(victim)
    machines.disks[victim] = machines.disks["z"]
    await machines.start(victim)
    await machines.until(lambda: machines.identity(victim).cluster_id, "the copy is admitted")
    assert machines.identity(victim).node_id != used_id, "the copy has entered a cluster with a used id"
    await machines.check_whole("abc")


async def test_empty_nodes_wait_until_their_lists_agree(machines: Machines) -> None:
    await machines.start("ab")
    await machines.start("cde", "abcde")
    await machines.check_waiting("abcde", "every member needs the same list")
    await machines.start("ab", "edcba")
    await machines.check_whole("abcde")
