"""`raftkv hotkeys` adds up the lists of all nodes, and names the nodes that it could not sample."""

import asyncio

import pytest

from raftkv.admin.cluster import ClusterClient
from raftkv.admin.connection import Address, Login
from raftkv.admin.hot_keys import sample_hot_keys
from raftkv.cli import hot_keys
from tests.support.simulator.world import World, scenario


@pytest.mark.slow
@scenario
async def test_reads_at_all_nodes_are_added_up(world: World, capsys: pytest.CaptureFixture[str]) -> None:
    first, second, busy = await world.bootstrap("abc")
    key = b"hot \x1b[0m"
    await first.call("SET", key, "v" * 1000)
    await busy.call("HOTKEYS", "START", "METRICS", 1, "CPU")
    with ClusterClient([Address(first.name, first.settings["standalone_port"])], login=Login()) as cluster:
        sampling = asyncio.create_task(sample_hot_keys(cluster, 2))
        await asyncio.sleep(1)
        for node in (first, second, busy):
            await node.call("GET", key)
            await node.call("GET", "cold")
        sample = await sampling
    assert 2000 < sample.net_bytes[key] < 2100
    assert [(node.host, "in progress" in text) for node, text in sample.failures.items()] == [
        (busy.name, True)
    ]
    capsys.readouterr()
    hot_keys._show(sample, [key], 2)
    assert '"hot \\x1b[0m"' in capsys.readouterr().out


@pytest.mark.slow
@scenario
async def test_a_node_that_is_slow_to_reply_is_sampled(world: World) -> None:
    leader = await world.leader(await world.bootstrap("abc"))
    command = world.spawn("hotkeys", "--seconds", 3, node=leader)
    await world.event(text="HOTKEYS START", on=leader)
    await leader.call("SET", "hot", "v")
    await leader.run_long_command(8)
    result = await world.wait(command)
    assert (result.returncode, '"hot"' in result.stdout) == (0, True), result


@pytest.mark.slow
@scenario
async def test_a_partial_sample_does_not_claim_that_the_cluster_is_idle(world: World) -> None:
    first, _, taken = await world.bootstrap("abc")
    await taken.call("HOTKEYS", "START", "METRICS", 1, "CPU")
    result = await world.cli("hotkeys", "--seconds", 1, node=first, code=1)
    assert result.stdout == "No key was used in 1 s on the nodes that could be sampled.\n"
