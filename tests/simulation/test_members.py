"""Nodes that lose their directories, names that mislead, and lists of members that differ, in virtual time.

Each scenario ends with one cluster that has all acknowledged writes, or with a wait that names its remedy.
For more seeds, pass `--raftkv-seeds=100`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftkv.engine.membership import bootstrap, bootstrap_protocol
from raftkv.engine.membership.admission import Admission
from raftkv.engine.membership.bootstrap_protocol import Enter, Form
from raftkv.engine.storage.directory import DataDir
from raftkv.replica import Stopped
from raftkv.replica.testing import Simulation
from tests.simulation.library import Bank, settled
from tests.simulation.machines import Machines

pytestmark = pytest.mark.raftkv_seeds(1)

Scenario = Callable[[Machines], Awaitable[None]]
Run = Callable[[Scenario], None]
NO_MAJORITY = "start a majority of the voters"


@pytest.fixture
def run(
    raftkv_seed: int, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> Run:
    # With their real reserves, the directories of one seed would take 9 GB.
    monkeypatch.setattr("raftkv.engine.storage.directory._RESERVE_BYTES", 4096)
    caplog.set_level("INFO")

    async def play(scenario: Scenario, simulation: Simulation) -> None:
        machines = Machines(tmp_path, simulation.random, lambda: caplog.text)
        try:
            await scenario(machines)
        finally:
            await machines.crash("".join(machines.running))

    return lambda scenario: Simulation(raftkv_seed).run(partial(play, scenario))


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


@pytest.mark.parametrize("step", ["nonce", "agreed", "cluster_id"])
def test_a_node_is_wiped_during_the_bootstrap(run: Run, step: str) -> None:
    async def scenario(machines: Machines) -> None:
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

    run(scenario)


@pytest.mark.parametrize("fault", ["second wipe", "leader restarts"])
@pytest.mark.parametrize("step", ["learners", "outgoing"])
def test_a_replacement_is_interrupted(run: Run, step: str, fault: str) -> None:
    async def scenario(machines: Machines) -> None:
        leader, wiped, _ = await machines.form()
        await machines.wipe(wiped)
        await machines.start(wiped)
        await machines.until(lambda: getattr(machines.membership(leader), step), f"there are {step}", 0.001)
        await asyncio.sleep(machines.random.uniform(0, 0.02))
        if fault == "second wipe":
            await machines.wipe(wiped)
        await machines.start(wiped if fault == "second wipe" else leader)
        await machines.check_whole("abc")

    run(scenario)


async def wiped_node_had_one_of_two_copies(machines: Machines) -> None:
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
def test_a_wiped_majority_waits_beside_the_leader(run: Run, members: str) -> None:
    async def scenario(machines: Machines) -> None:
        wiped = (await machines.form(members))[len(members) // 2 :]
        await machines.wipe(wiped)
        await machines.start(wiped, members)
        await machines.check_waiting(wiped, NO_MAJORITY)

    run(scenario)


async def two_are_wiped_and_the_third_returns_later(machines: Machines) -> None:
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


async def all_nodes_of_an_outdated_list_are_wiped(machines: Machines) -> None:
    """One of them was dialed by a member, and remembers that."""
    await machines.form("abcde")
    await machines.wipe("abc")
    await machines.start("a")
    await asyncio.sleep(3)
    await machines.crash("de")
    await machines.start("abc")
    await machines.check_waiting("abc", "but no member answers; start the members")


# -- an old directory returns --


async def old_directory_returns_after_the_replacement(machines: Machines) -> None:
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


async def old_directory_returns_during_the_replacement(machines: Machines) -> None:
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


async def second_process_has_the_settings_and_the_name_of_a_live_member(machines: Machines) -> None:
    _, member, _ = await machines.form()
    machines.names[member] = "x"
    await machines.start("x", host=member)
    await machines.check_waiting("x", "which is running; give each node an address of its own")
    await machines.check_whole("abc")


async def name_still_leads_to_the_old_machine(machines: Machines) -> None:
    await machines.form()
    await machines.crash("c")
    await machines.start("x", host="c")
    await machines.check_waiting("x", "check the address and its name")
    machines.names["c"] = "x"
    await machines.check_whole("abx")


async def names_lead_from_one_cluster_into_another(machines: Machines) -> None:
    """As when the pods of two shards get each other's former IP addresses."""
    await machines.form()
    await machines.crash("c")
    machines.names |= {"c": "x", "y": "a"}
    await machines.start("x", "xy")
    await machines.check_waiting("x", "the node there announces 'a:1'")
    del machines.names["y"]
    await machines.start("y", "xy")
    await machines.until(lambda: machines.membership("x").voters == (1, 2), "x and y form their own cluster")


async def nodes_swap_addresses_and_then_all_move(machines: Machines) -> None:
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


async def directory_of_a_live_member_is_copied(machines: Machines) -> None:
    await machines.form()
    await machines.crash("ab")
    machines.copy_disk("a", "b")
    await machines.start("a")
    (outcome,) = await asyncio.gather(machines.start("b"), return_exceptions=True)
    assert outcome is not None, "the copy has entered a cluster"
    assert "it is a copy of the directory of node 1, which runs at a:1" in str(outcome)


async def two_clusters_answer(machines: Machines) -> None:
    await machines.form("a")
    await machines.start("b", "b")
    await machines.start("c")
    await machines.check_waiting("c", "stop the nodes of the wrong cluster")
    await machines.crash("b")
    await machines.check_whole("ac")


async def restored_directory_meets_a_cluster(machines: Machines) -> None:
    await machines.start("b", "ab")
    data_dir = machines.running["b"]._launcher._data_dir
    data_dir.save_identity(replace(machines.identity("b"), restored=bytes(16)))
    await machines.start("b", "ab")
    await machines.form("a")
    await machines.check_waiting("b", "would drop the data that was restored")


# -- the lists differ --


async def list_grows_to_five_and_shrinks_again(machines: Machines) -> None:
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


async def unlisted_node_is_a_learner_until_it_is_listed(machines: Machines) -> None:
    await machines.start("dabc")
    await machines.check_whole("abc", learners="d")
    await machines.wipe("d")
    await machines.start("d")
    await machines.check_whole("abc", learners="d")
    await machines.start("d", "abcd")
    await machines.check_whole("abcd")


async def copy_of_a_waiting_directory_returns(machines: Machines) -> None:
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


async def empty_nodes_have_different_lists(machines: Machines) -> None:
    await machines.start("ab")
    await machines.start("cde", "abcde")
    await machines.check_waiting("abcde", "every member needs the same list")
    await machines.start("ab", "edcba")
    await machines.check_whole("abcde")


@pytest.mark.parametrize(
    "scenario",
    [
        wiped_node_had_one_of_two_copies,
        two_are_wiped_and_the_third_returns_later,
        all_nodes_of_an_outdated_list_are_wiped,
        old_directory_returns_after_the_replacement,
        old_directory_returns_during_the_replacement,
        second_process_has_the_settings_and_the_name_of_a_live_member,
        name_still_leads_to_the_old_machine,
        names_lead_from_one_cluster_into_another,
        nodes_swap_addresses_and_then_all_move,
        directory_of_a_live_member_is_copied,
        two_clusters_answer,
        restored_directory_meets_a_cluster,
        list_grows_to_five_and_shrinks_again,
        unlisted_node_is_a_learner_until_it_is_listed,
        empty_nodes_have_different_lists,
        copy_of_a_waiting_directory_returns,
    ],
)
def test_scenario_holds(run: Run, scenario: Scenario) -> None:
    run(scenario)


# -- broken rules --

#: name -> a function's owner and name, its replacement, and the scenario that catches it. The replacement
#: gets the original function as its first argument.
BROKEN_RULES: dict[str, tuple[object, str, Callable[..., Any], Scenario]] = {
    "an empty node takes its listed id": (
        bootstrap_protocol,
        "_decide_beside_formed",
        lambda _, _own, formed: Form(formed[0].cluster_id),
        wiped_node_had_one_of_two_copies,
    ),
    "a dialing member is ignored": (
        bootstrap.Survey,
        "_on_hello",
        lambda *_: None,
        all_nodes_of_an_outdated_list_are_wiped,
    ),
    "a restart forgets the cluster that was heard of": (
        DataDir,
        "save_identity",
        lambda save, data_dir, identity: save(data_dir, replace(identity, heard_of=b"")),
        all_nodes_of_an_outdated_list_are_wiped,
    ),
    "a member that answers is replaced": (
        Admission,
        "_is_running",
        lambda *_: False,
        second_process_has_the_settings_and_the_name_of_a_live_member,
    ),
    "the address is not dialed": (
        Admission,
        "_probe",
        lambda _, admission, holder, _nonce: "which runs" if admission._is_running(holder.node_id) else "",
        name_still_leads_to_the_old_machine,
    ),
    "an answer from another address counts": (
        bootstrap,
        "_is_from_elsewhere",
        lambda *_: False,
        names_lead_from_one_cluster_into_another,
    ),
    "a dial for another address counts": (
        bootstrap.Survey,
        "_on_hello",
        lambda on_hello, node, hello: on_hello(
            node, msgspec.structs.replace(hello, dialed=node._own_address)
        ),
        names_lead_from_one_cluster_into_another,
    ),
    "a copy is taken for a move": (
        bootstrap,
        "_runs_at_former_address",
        lambda *_: asyncio.sleep(0, result=False),
        directory_of_a_live_member_is_copied,
    ),
    "one of two clusters is joined": (
        bootstrap_protocol,
        "_decide_beside_formed",
        lambda _, _own, formed: Enter(formed[0].cluster_id),
        two_clusters_answer,
    ),
    "restored data is dropped": (
        bootstrap_protocol,
        "_decide_beside_formed",
        lambda decide, own, formed: decide(replace(own, restored=b""), formed),
        restored_directory_meets_a_cluster,
    ),
}


@pytest.mark.parametrize("rule", BROKEN_RULES)
def test_a_broken_rule_is_caught(run: Run, rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, name, broken, scenario = BROKEN_RULES[rule]
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: broken(original, *args))
    with pytest.raises(AssertionError, match="has entered a cluster"):
        run(scenario)
