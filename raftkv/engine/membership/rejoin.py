"""Gets a new id for a node that can't use its old one, so that it rejoins without an operator.

A node with a damaged log, or on an old copy of its directory, may have forgotten votes and entries. It must
never vote under its old id again. So it asks the leader for a new one, as an empty node does
(`admission`). A removed node does the same. The rules:

* Unless an operator adds it, the node only replaces a silent member that has its address. So a removal holds,
  and a node whose old volume returns takes the place of the id that ran without the volume.
* The node changes no data until a leader has committed the admission. The other voters have then shown that
  they are a majority with all committed entries. Until then, this directory may be the best copy.
* It joins only its own cluster, and does not answer the questions of a bootstrap.
* It is not replaced if the leader lacks an entry that the node knows to be committed. The node saves that
  finding and stops, because a later leader can't compare an entry that it has dropped from its log.
* It asks with a new nonce. For a known nonce the leader would return an id that may have voted already.
* That nonce is saved only with the admission. Otherwise a copy of the waiting directory could ask with it
  later. After a crash the node asks with another nonce, and the leader drops the unused learner.

`storage.replacement` then sets the old files aside.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

from raftkv.engine.config.addresses import split_address
from raftkv.engine.config.settings import EngineConfig
from raftkv.engine.membership.address_book import decode_address
from raftkv.engine.membership.bootstrap_protocol import NONCE_BYTES
from raftkv.engine.membership.join import Joining, WaitLog, admitted_identity
from raftkv.engine.storage.directory import REJOINS, Salvage, save_divergence, save_next_identity
from raftkv.engine.storage.errors import DataDirRefused
from raftkv.engine.transport.handshake import Address
from raftkv.engine.transport.transport import Transport
from raftkv.raft.membership import decode_membership
from raftkv.raft.types import HistoryDiverged

log = logging.getLogger(__name__)

#: A node that has repaired itself this often within a day stops at the next damage.
_REJOINS_MAX: Final = 3
_DAY_MS: Final = 24 * 3600 * 1000


def may_rejoin(config: EngineConfig, salvage: Salvage) -> bool:
    """True if `auto_rejoin` is set, and the node may have a cluster with other nodes to ask.

    Also True for a removed node, because an operator can add it again.
    """
    if salvage.is_removed:
        return True
    has_no_cluster = salvage.identity is not None and salvage.identity.cluster_id is None
    return config.auto_rejoin and not has_no_cluster and bool(_contacts_of(config, salvage))


def rejoins_after(corruption: str, path: Path, salvage: Salvage, now_ms: int) -> list[int]:
    """Return the times of the last day's repairs, with one for `corruption` at `now_ms`.

    Raises DataDirRefused if the directory at `path` needs an operator instead.
    """
    if salvage.diverged:
        raise DataDirRefused(path, salvage.diverged)
    # A clock that was ahead must not block repairs for years.
    recent_ms = [time_ms for time_ms in salvage.rejoins_ms if abs(now_ms - time_ms) < _DAY_MS]
    if salvage.is_removed:  # which says nothing about the disk
        return recent_ms
    if len(recent_ms) >= _REJOINS_MAX:
        raise DataDirRefused(
            path,
            f"{corruption}. This node has repaired itself {len(recent_ms)} times within a day, so its disk is"
            f" suspect. Replace the disk, or delete {path / REJOINS} to allow more repairs",
        )
    return [*recent_ms, now_ms]


def _contacts_of(config: EngineConfig, salvage: Salvage) -> set[Address]:
    """Return the peer addresses of all other nodes that the settings or the directory name."""
    texts = {member.peer_address for member in config.members}
    if (identity := salvage.identity) is not None:
        texts.update(address for node_id, address in identity.members if node_id != identity.node_id)
    if salvage.membership:
        members = (decode_address(*pair) for pair in decode_membership(salvage.membership).addresses)
        texts.update(member.peer_address for member in members if member is not None)
    return {split_address(text) for text in texts - {config.member.peer_address}}


class Rejoining:
    """Asks for a new id for a data directory, which the caller has locked."""

    def __init__(
        self,
        config: EngineConfig,
        path: Path,
        salvage: Salvage,
        transport: Transport,
        *,
        random: Random,
        on_waiting: Callable[[str], None],
    ) -> None:
        """Make `transport` answer as a newcomer. `on_waiting` gets the reason whenever the node waits."""
        self._path = path
        #: Empty if the identity is unreadable. The old files are never deleted then.
        self._cluster_id = (salvage.identity and salvage.identity.cluster_id) or b""
        self._contacts = _contacts_of(config, salvage) if config.auto_rejoin else set()
        self._nonce = random.randbytes(NONCE_BYTES)
        self._joining = Joining(
            config,
            transport,
            nonce=self._nonce,
            random=random,
            wait_log=WaitLog(on_waiting),
            on_invited=self._contacts.add,
            was_member=True,
            committed=salvage.committed,
        )

    async def run(self, rejoins_ms: list[int], maybe_resume: Callable[[bool], bool]) -> None:
        """Ask until the node is admitted. Then save its new identity, and the times of its repairs.

        After each attempt, `maybe_resume` is told whether the node was admitted. If it returns True, the node
        keeps its old id. That is as safe as a crash here: the new id has never run, and the leader drops it.

        The next `DataDir` sets the old files aside. Raises StorageFailure, and DataDirRefused if the
        cluster has lost entries that this directory has.
        """
        admitted = None
        try:
            while admitted is None:
                admitted = await self._joining.attempt(self._cluster_id, sorted(self._contacts))
                if maybe_resume(admitted is not None):
                    return
        except HistoryDiverged as divergence:
            save_divergence(self._path, str(divergence))
            raise DataDirRefused(self._path, str(divergence)) from None
        save_next_identity(self._path, admitted_identity(self._nonce, admitted), rejoins_ms)
        log.warning(
            "this node sets its files aside, and begins anew as node %d",
            admitted.node_id,
            extra={"event": "rejoined"},
        )
