"""Scenarios in which a node disturbs a group, a leader can't commit, or a node loses its directory.

Sources: thesis §9.6 (pre-vote) and §6.2 (check-quorum), Raft §5.4.1, `bootstrap_protocol`.
"""

from __future__ import annotations

from raftkv.engine.membership import bootstrap_protocol
from raftkv.engine.membership.bootstrap_protocol import NONCE_BYTES
from raftkv.engine.storage.directory import Identity
from tests.simulation.raft.node import Node
from tests.simulation.raft.operations import INDEX_READ, LEASE_READ, WRITE
from tests.simulation.raft.scenarios.elections import campaign_unheard
from tests.simulation.raft.stage import ELECTION_TIMEOUT_MS, Stage
from tests.support.clock import MILLISECOND


def cut_off_node_comes_back(stage: Stage) -> None:
    """A follower is isolated for many election timeouts and returns. The leader keeps its term."""
    leader = stage.elect()
    stage.write(leader)
    lonely = stage.others(leader)[0]
    assert leader.core is not None, "the leader runs"
    term = leader.core.current_term
    stage.separate([lonely], stage.others(lonely))
    stage.run_ms(10 * ELECTION_TIMEOUT_MS)
    stage.network.heal()
    stage.run_ms(4 * ELECTION_TIMEOUT_MS)
    core = leader.core
    stage.require(
        lambda: core is not None and core.is_serving and core.current_term == term,
        "the returning node deposes a healthy leader",
        within_ms=0,
    )


def leader_is_heard_and_hears_nobody(stage: Stage) -> None:
    """All nodes hear from the leader, which hears from none.

    It must step down, or they wait for it forever.
    """
    leader = stage.elect()
    stage.write(leader)
    others = stage.others(leader)
    for other in others:
        stage.network.cut(other.node_id, leader.node_id)
    stage.require(
        lambda: any(node.core is not None and node.core.is_serving for node in others),
        "no leader that can commit",
        within_ms=10 * ELECTION_TIMEOUT_MS,
    )


def longer_log_is_older(stage: Stage) -> None:
    """A deposed leader has the longest log, but its last term is older than that of committed entries."""
    old = stage.elect()
    stage.write(old)
    rival, third = stage.others(old)
    stage.separate([old], [rival, third])
    for _ in range(10):
        stage.ask(old, WRITE)
    stage.run_ms(ELECTION_TIMEOUT_MS + 50)
    stage.let_lead(rival)
    stage.write(rival)
    rival.crash()
    stage.run_ms(ELECTION_TIMEOUT_MS + 50)
    stage.network.heal()
    stage.let_lead(old)
    stage.run_ms(20)


def leader_wakes_up_to_a_read(stage: Stage) -> None:
    """A leader is stopped and deposed, then continues with a read request. Its last tick was long ago."""
    leader = stage.elect()
    stage.write(leader)
    rival = stage.others(leader)[0]
    stage.separate([leader], stage.others(leader))
    leader.pause(10**12)
    stage.run_ms(ELECTION_TIMEOUT_MS + 50)
    stage.let_lead(rival)
    stage.write(rival)
    assert leader.process is not None, "the leader stands still"
    leader.process.is_tick_due = False
    for kind in (LEASE_READ, LEASE_READ, INDEX_READ):
        stage.ask(leader, kind)
    leader.go_on()
    stage.run_ms(5)


def directory_is_lost(stage: Stage) -> None:
    """A voter loses its directory after it has voted. It must not vote again.

    Two nodes campaign in term 1. Both requests are on their way to the third node.
    """
    first, second, voter = stage.nodes
    requests = campaign_unheard(stage, first, second, voter)
    voter.receive(requests[first.node_id])
    stage.run_ms(5)
    _lose_directory(stage, voter)
    stage.run_ms(5)
    voter.receive(requests[second.node_id])
    stage.run_ms(5)


def _lose_directory(stage: Stage, node: Node) -> None:
    """Empty the node's directory. Start it if it may keep its id in the peers' cluster."""
    node.crash()
    node.lose_directory()
    members = tuple((each.node_id, f"host:{each.node_id}") for each in stage.nodes)
    agreed = tuple((each.node_id, bytes([each.node_id]) * NONCE_BYTES) for each in stage.nodes)
    cluster_id = bootstrap_protocol.cluster_id_of(agreed)
    reports = {
        each.node_id: Identity(each.node_id, members, dict(agreed)[each.node_id], agreed, cluster_id)
        for each in stage.others(node)
    }
    own = Identity(node.node_id, members, bytes(NONCE_BYTES))
    if isinstance(bootstrap_protocol.decide(own, reports), bootstrap_protocol.Form):
        node.start()


def directory_is_lost_under_a_leader(stage: Stage) -> None:
    """A follower loses its directory while the leader knows its match index.

    The group continues without it.
    """
    leader = stage.elect()
    stage.write(leader)
    stage.run_ms(20)
    _lose_directory(stage, stage.others(leader)[0])
    stage.run_ms(ELECTION_TIMEOUT_MS)
    stage.write(leader)


def nodes_compute_for_long(stage: Stage) -> None:
    """The leader, then both followers, then all nodes are busy for six election timeouts."""
    leader = stage.elect()
    for nodes in ([leader], stage.others(leader), stage.nodes):
        for node in nodes:
            node.compute(3_000 * MILLISECOND)
        stage.run_ms(4_000)
        stage.require(lambda: stage.is_served() and stage.tally.leaderships == 1, "no election was held")
        stage.write(leader)


def leader_computes_forever(stage: Stage) -> None:
    """`Busy` counts for eight election timeouts here."""
    leader = stage.elect()
    leader.compute(1_000_000 * MILLISECOND)
    stage.require(lambda: stage.leader() in stage.others(leader), "another node leads", within_ms=6_000)


def busy_leader_is_cut_off(stage: Stage) -> None:
    """It is replaced as quickly as an idle one."""
    leader = stage.elect()
    leader.compute(4_000 * MILLISECOND)
    stage.run_ms(1_000)
    stage.separate([leader], stage.others(leader))
    stage.require(lambda: stage.leader() in stage.others(leader), "another node leads")
