"""Decides whether an empty node bootstraps a cluster, joins one or waits, as a pure function of reports.

`bootstrap` exchanges the reports. If one cluster answers at another listed address, or has invited the node,
the node asks it for admission, and gets a new id. It never takes the id that `members` gives it, because a
lost directory may have voted under that id. A node that has heard of a cluster never agrees to a bootstrap,
even if that cluster no longer answers, or has only dialed it.

If all listed nodes are empty, each takes three steps, and saves each one before it reports it:

    nonce    ->  agreed to the nonces of all members  ->  formed (the cluster id)

The step in the middle is necessary. Without it, three empty nodes 1, 2, 3 with nonces a, b, c could do this:

    1. All have reported. 3 forms the cluster of {a, b, c} and is cut off.
    2. Node 1 crashes before it forms, loses its directory, and comes back with nonce d.
    3. 2 has heard d from 1, and from 3 only the older report. It forms the cluster of {d, b, c}.

The result is two clusters of the same members, and both may accept data. With the step, 3 forms its cluster
only once 1 and 2 have saved that they agree to {a, b, c}, and a directory agrees only once.

The directories may hold data that was restored from a backup, if it is the same moment in all of them.
`decide_restore` tells an empty node when it may restore one without an operator.

Invariants: a directory agrees to at most one set of nonces. A cluster is formed only from nonces whose
directories have all agreed to exactly this set. So no directory belongs to two clusters, and two formed
directories with the same members always have the same cluster id, however late reports arrive.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from raftkv.engine.config.addresses import name_nodes
from raftkv.engine.storage.directory import NO_ID, Identity
from raftkv.engine.storage.state.manifest import DIGEST_BYTES
from raftkv.engine.transport.handshake import CLUSTER_ID_BYTES, decode_struct
from raftkv.raft.types import ProtocolError

#: Encodes an `Identity` as the body of a bootstrap question or answer.
encode_report: Final = msgspec.msgpack.encode

NONCE_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class Wait:
    """Wait for more reports."""

    reason: str


@dataclass(frozen=True, slots=True)
class Agree:
    """Save `agreed` and `cluster_version`, then report them."""

    agreed: tuple[tuple[int, bytes], ...]
    #: The newest cluster version that all members know. The cluster starts with it.
    cluster_version: int


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """Save `cluster_id`: all members have agreed, or a peer has formed what this one agreed to."""

    cluster_id: bytes


@dataclass(frozen=True, slots=True)
class Blocked:
    """This directory can't take part until an operator acts. The node doesn't vote or campaign until then."""

    reason: str


@dataclass(frozen=True, slots=True)
class JoinCluster:
    """Ask the members of this cluster for admission."""

    cluster_id: bytes


@dataclass(frozen=True, slots=True)
class Choose:
    """Look up an entry in the backup, and report it."""

    #: None for the moment that the operator has asked for.
    index: int | None


@dataclass(frozen=True, slots=True)
class Restore:
    """Restore the chosen entry."""


Decision = Wait | Agree | Bootstrap | JoinCluster | Blocked


def decode_report(body: bytes) -> Identity:
    """Decode the body of a bootstrap question or answer. Raises ProtocolError."""
    report = decode_struct(Identity, body)
    if report.node_id < NO_ID or any(
        node_id < 1 for node_id in [*dict(report.members), *dict(report.agreed)]
    ):
        raise ProtocolError("bootstrap report with a node id below 1")
    nonces = [report.nonce, *(nonce for _, nonce in report.agreed)]
    if any(len(nonce) != NONCE_BYTES for nonce in nonces):
        raise ProtocolError("bootstrap report with a nonce of the wrong length")
    if len(report.restored) not in (0, DIGEST_BYTES):
        raise ProtocolError("bootstrap report with a backup digest of the wrong length")
    if report.restoring is not None and report.restoring < 0:
        raise ProtocolError("bootstrap report with a negative index")
    if report.cluster_id is not None and len(report.cluster_id) != CLUSTER_ID_BYTES:
        raise ProtocolError("bootstrap report with a cluster id of the wrong length")
    return report


def cluster_id_of(agreed: tuple[tuple[int, bytes], ...]) -> bytes:
    """Return the id of the cluster that these directories form."""
    digest = hashlib.blake2b(digest_size=CLUSTER_ID_BYTES)
    for node_id, nonce in agreed:
        digest.update(node_id.to_bytes(8, "big") + nonce)
    return digest.digest()


def decide(own: Identity, reports: Mapping[int, Identity], unlisted: Sequence[Identity] = ()) -> Decision:
    """Return the next step of the directory `own`, which has no cluster yet.

    `reports` has the newest report of each listed node, by its id in `own.members`. `unlisted` has those of
    other nodes that have invited this one.
    """
    assert own.cluster_id is None, "the cluster is already formed"
    peers = [node_id for node_id, _ in own.members if node_id != own.node_id]
    known = [reports[node_id] for node_id in peers if node_id in reports]
    if own.agreed and [node_id for node_id, _ in own.agreed] != [node_id for node_id, _ in own.members]:
        return Blocked("the list of members was changed while the cluster was being formed; change it back")
    bootstrapped = [report for report in [*known, *unlisted] if report.cluster_id is not None]
    if bootstrapped:
        return _decide_with_cluster(own, bootstrapped)
    if own.node_id == NO_ID:
        return Wait("waiting for a listed cluster or an invitation, because this node is not in `members`")
    if blocked := _blocker(own, known):
        return blocked
    # The nonce of a node that still restores is not saved, so nobody may agree to it.
    if restoring := [report.node_id for report in known if report.restoring is not None]:
        return Wait(f"waiting for {name_nodes(restoring)} to restore a backup")
    for report in known:
        if report.restored != own.restored:
            return Blocked(_other_data(own, report))
    missing = [node_id for node_id in peers if node_id not in reports]
    if missing:
        return Wait(f"waiting for {name_nodes(missing)}")
    return _decide_without_cluster(own, known)


def decide_restore(
    own: Identity, reports: Mapping[int, Identity], *, wants_newest: bool
) -> Wait | Blocked | Choose | Restore:
    """Return the next step of an empty, listed node that has a backup, and has not heard of a cluster.

    The node restores once all listed nodes have chosen or restored the same entry. A majority is not enough:
    the silent node may be the last one with newer data.

    With `wants_newest`, the operator has named no moment. The nodes may then find different newest entries in
    a growing archive, and all take the earliest of these. They do not follow a finished restore, which may be
    left from an attempt with another moment.
    """
    peers = [node_id for node_id, _ in own.members if node_id != own.node_id]
    known = [reports[node_id] for node_id in peers if node_id in reports]
    if blocked := _blocker(own, known):
        return blocked
    if missing := [node_id for node_id in peers if node_id not in reports]:
        return Wait(f"waiting for {name_nodes(missing)}, because a restore needs all nodes to be empty")
    if not own.restoring:
        return Choose(None)
    earliest = min(report.restoring for report in [own, *known] if report.restoring)
    if wants_newest and earliest < own.restoring:
        return Choose(earliest)
    for report in known:
        if report.restored == own.restored:
            continue
        if report.restoring is not None:
            return Wait(f"waiting for node {report.node_id} to choose entry {own.restoring} of this backup")
        found = "has restored another moment" if report.restored else "has started without a restore"
        return Blocked(
            f"node {report.node_id} {found}; empty its directory, and give all nodes the same moment"
        )
    return Restore()


def _blocker(own: Identity, peers: list[Identity]) -> Blocked | None:
    """Return why these nodes must not begin a new cluster, whatever data they have. None if they may."""
    for report in [own, *peers]:
        if report.seen_cluster_id:
            return Blocked(
                f"{report.peer_address} has heard of cluster {report.seen_cluster_id.hex()}, but no listed member"
                " answers; start the members, or list them. To form another cluster, remove this address from"
                " that one if it still runs. Then stop all listed nodes, empty their directories, and restore"
                " a backup or start them again"
            )
    for report in peers:
        if report.members != own.members:
            return Blocked(_other_members(own, report))
    return None


def _decide_with_cluster(own: Identity, bootstrapped: list[Identity]) -> Decision:
    """Decide when at least one other node belongs to a cluster."""
    clusters = {
        report.cluster_id: report.peer_address for report in bootstrapped if report.cluster_id is not None
    }
    if own.agreed and cluster_id_of(own.agreed) in clusters:
        return Bootstrap(cluster_id_of(own.agreed))
    found = " and ".join(f"{address} belongs to cluster {each.hex()}" for each, address in clusters.items())
    if len(clusters) > 1:
        return Blocked(f"{found}; stop the nodes of the wrong cluster, or correct `members`")
    if own.restored:
        return Blocked(
            f"{found}, and joining it would drop the data that was restored here; restore the same moment"
            " on all members, or empty this directory to join"
        )
    if own.agreed:
        return Blocked(f"{found}, but this node has agreed to form another one; empty its directory to join")
    return JoinCluster(next(iter(clusters)))


def _decide_without_cluster(own: Identity, peers: list[Identity]) -> Decision:
    """Decide when all members have reported and none has formed a cluster."""
    nonces = tuple(sorted((report.node_id, report.nonce) for report in [own, *peers]))
    for report in [own, *peers]:
        lost = [node_id for node_id, nonce in report.agreed if (node_id, nonce) not in nonces]
        if lost or (report.agreed and report.agreed != nonces):
            return Blocked(
                f"the data directory of {name_nodes(lost or [report.node_id])} was replaced while the cluster"
                f" was being formed; if the cluster has never served clients, move the directories of all"
                f" members away and start them again"
            )
    if not own.agreed:
        return Agree(nonces, min(report.cluster_version for report in [own, *peers]))
    undecided = [report.node_id for report in peers if not report.agreed]
    if undecided:
        return Wait(f"waiting for {name_nodes(undecided)} to agree")
    return Bootstrap(cluster_id_of(nonces))


def _other_members(own: Identity, report: Identity) -> str:
    differing = sorted(set(own.members) ^ set(report.members))
    node_id, address = differing[0] if differing else (report.node_id, "")
    holder = own if (node_id, address) in own.members else report
    return (
        f"node {report.node_id} has a different list of members than node {own.node_id}:"
        f" only node {holder.node_id} lists node {node_id} at {address!r}; every member needs the same list"
    )


def _other_data(own: Identity, report: Identity) -> str:
    has, lacks = (own, report) if own.restored else (report, own)
    other = f"another one, {lacks.restored.hex()}" if lacks.restored else "none"
    return (
        f"node {has.node_id}'s data directory was restored from the backup {has.restored.hex()}, and node"
        f" {lacks.node_id}'s from {other}; restore the same moment for every initial member,"
        " from the same backup, in an empty directory"
    )
