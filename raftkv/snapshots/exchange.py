"""Sends snapshots to followers that need one, and installs snapshots that this node receives.

Drives both ends of the transfer (`sender`, `receiver`). Makes a snapshot when a follower needs one, and
removes it when no follower uses it any more. Disk work runs on threads, except for the moment in which a
received snapshot replaces the state.

While a snapshot is sent, and until the follower has caught up, the follower needs the log after the snapshot
(`needed_index`). If that part is dropped all the same, because the log grew too large, the follower is sent
another snapshot.

If a transfer fails, for example because the follower's disk is full, the snapshot is kept and offered again
after a pause that doubles each time. No snapshot is made while this node's own disk is short of space.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.config.members import name_nodes
from raftkv.group.clock import Clock
from raftkv.group.group import Group
from raftkv.raft.membership import decode_membership
from raftkv.raft.types import EntryId, ProtocolError
from raftkv.snapshots.limits import TransferLimits
from raftkv.snapshots.messages import Chunk, Offer, Refuse, decode, encode
from raftkv.snapshots.receiver import SnapshotReceiver
from raftkv.snapshots.sender import SnapshotSender
from raftkv.status.node import TransferStatus
from raftkv.storage.errors import SnapshotRefused, StorageFailure
from raftkv.storage.log.protocols import AnyGroupLog
from raftkv.storage.space import Disks
from raftkv.storage.state.incoming import IncomingSnapshot
from raftkv.storage.state.manifest import Manifest
from raftkv.storage.state.snapshots import Snapshot, make_snapshot
from raftkv.storage.threads import Loop

log = logging.getLogger(__name__)

#: Pause after a failed transfer until the follower is checked again: the first one, and the longest one.
_PAUSE_SECONDS: Final = 1.0
_PAUSE_SECONDS_MAX: Final = 64.0
#: A snapshot is kept for so long after such a pause, to give the check time to find that it is still needed.
_KEPT_SECONDS: Final = 10.0


class SnapshotExchange:
    """Sends and receives one group's snapshots. Call `attach` before anything else."""

    def __init__(
        self,
        *,
        node_id: int,
        limits: TransferLimits,
        disks: Disks,
        group_log: AnyGroupLog,
        clock: Clock,
        loop: Loop,
        send: Callable[[int, bytes], bool],
    ) -> None:
        self._node_id = node_id
        self._disks = disks
        self._group_log = group_log
        self._clock = clock
        self._loop = loop
        #: Makes, reads and removes snapshots.
        self.outgoing = loop.start_worker("snapshot-out")
        self._incoming = loop.start_worker("snapshot-in")
        self._sender = SnapshotSender(
            node_id=node_id,
            limits=limits,
            send=lambda to, message: send(to, encode(message)),
            worker=self.outgoing,
            now_ns=clock.now_ns,
            on_end=self._on_end,
        )
        self._receiver = SnapshotReceiver(
            limits=limits,
            send=lambda to, message: send(to, encode(message)),
            worker=self._incoming,
            now_ns=clock.now_ns,
            examine=self._examine,
            on_complete=self._on_complete,
        )
        #: The snapshot that is sent to followers.
        self._snapshot: Snapshot | None = None
        #: While a snapshot is being made: the applied index when that began, so the snapshot's is no lower.
        self._made_from: int | None = None
        #: Followers that need a snapshot and were not offered one yet.
        self._waiting: set[int] = set()
        #: Follower -> seconds to pause if its next transfer fails too.
        self._pauses: dict[int, float] = {}
        #: The snapshot is kept until this time, even if no follower is being sent it.
        self._kept_until_ns = 0
        self._catch_ups = CatchUps(abandon_ms=limits.abandon_ms)
        #: The snapshot that was received last, for `install`.
        self._received: IncomingSnapshot | None = None

    def attach(self, group: Group) -> None:
        """Serve this group."""
        self._group = group

    @property
    def needed_index(self) -> int | None:
        """The log must keep the entries after this index. None if no follower needs more than usual."""
        sent_index = self._made_from if self._snapshot is None else self._snapshot.manifest.index
        needed = (sent_index, self._catch_ups.needed_index)
        return min((index for index in needed if index is not None), default=None)

    def progress(self) -> dict[int, TransferStatus]:
        """Return the state of the current transfers, by the receiving node."""
        incoming = self._receiver.progress()
        return self._sender.progress() | ({self._node_id: incoming} if incoming is not None else {})

    def on_tick(self) -> None:
        """Retry and repeat what is due, and drop what is not needed any more."""
        self._receiver.on_tick()
        if not (self._snapshot or self._waiting or self._catch_ups):
            return  # the usual case
        group, now_ns = self._group, self._clock.now_ns()
        followers = group.core.peers if group.is_leader else frozenset[int]()
        self._waiting &= followers
        self._sender.keep_only(followers)
        if not group.is_leader:
            self._kept_until_ns = 0
        self._serve_waiting()
        if self._sender.is_idle and not self._waiting and now_ns >= self._kept_until_ns:
            self._pauses.clear()
            self._remove()
        if self._catch_ups:
            peers = group.core.status(now_ns).peers if group.is_leader else ()
            self._catch_ups.look({peer.node_id: peer.match_index for peer in peers}, now_ns)
        self._sender.on_tick()

    def on_frame(self, sender: int, body: bytes) -> None:
        """Handle a message from a peer. Raises ProtocolError."""
        message = decode(body)
        if isinstance(message, Offer) and message.term < self._group.core.current_term:
            return  # there is a new leader, which will check if this node still needs a snapshot
        if isinstance(message, Offer | Chunk | Refuse):
            self._receiver.on_message(sender, message)
        else:
            self._sender.on_message(sender, message)

    # -- sending ----------------------------------------------------------------------------

    def send_to(self, node_id: int) -> None:
        """Send a snapshot to a follower. Makes a new one if the log no longer continues after the last."""
        self._waiting.add(node_id)
        if self._disks.space.is_short:
            log.warning("node %d needs a snapshot, which must wait for free disk space", node_id)
        self._serve_waiting()

    def _serve_waiting(self) -> None:
        """Offer the snapshot to the followers that wait for one. Make a new one if necessary and possible."""
        if not self._waiting or self._made_from is not None:
            return
        group, snapshot = self._group, self._snapshot
        if snapshot is not None and snapshot.manifest.index + 1 >= self._group_log.first_index:
            waiting, self._waiting = self._waiting, set()
            if group.is_leader:
                log.info(
                    "offering snapshot %d, %d MB, to %s",
                    snapshot.manifest.index,
                    snapshot.manifest.size_bytes >> 20,
                    name_nodes(waiting),
                    extra={
                        "event": "snapshot_offered",
                        "index": snapshot.manifest.index,
                        "to": sorted(waiting),
                    },
                )
                for node_id in sorted(waiting):
                    self._sender.offer(node_id, snapshot, term=group.core.current_term)
        elif self._sender.is_idle and not self._disks.space.is_short:
            self._remove()
            self._made_from = self._disks.kv_store.applied.index
            log.info("creating a snapshot for %s", name_nodes(self._waiting))
            path = self._disks.data_dir.snapshots_path
            self.outgoing.submit(partial(make_snapshot, self._disks.kv_store, path), self._on_made)

    def _on_made(self, snapshot: Snapshot) -> None:
        assert self._snapshot is None, "there is a snapshot already"
        self._made_from, self._snapshot = None, snapshot
        self._serve_waiting()

    def _on_end(self, node_id: int, reason: str | StorageFailure) -> None:
        """Handle the end of a transfer; see `SnapshotSender`."""
        group, snapshot = self._group, self._snapshot
        assert snapshot is not None, "the snapshot was removed during a transfer"
        if not reason:
            index = snapshot.manifest.index
            fields = {"event": "snapshot_sent", "index": index, "to": [node_id]}
            log.info("sent snapshot %d to node %d", index, node_id, extra=fields)
            self._pauses.pop(node_id, None)
            self._catch_ups.begin(
                node_id, has_index=index, goal_index=group.commit_index, now_ns=self._clock.now_ns()
            )
            group.on_snapshot_sent(node_id, index)
            return
        fields = {"event": "snapshot_failed", "to": [node_id]}
        log.info("could not send the snapshot to node %d: %s", node_id, reason, extra=fields)
        pause = self._pauses.get(node_id, _PAUSE_SECONDS)
        self._pauses[node_id] = min(2 * pause, _PAUSE_SECONDS_MAX)
        # One that can't be read is not offered again.
        kept_ns = 0 if isinstance(reason, StorageFailure) else int((pause + _KEPT_SECONDS) * 1e9)
        self._kept_until_ns = self._clock.now_ns() + kept_ns
        self._loop.call_later(pause, lambda: group.on_snapshot_sent(node_id, 0))

    def _remove(self) -> None:
        if self._snapshot is not None:
            self.outgoing.submit(self._snapshot.remove)
            self._snapshot = None

    # -- receiving --------------------------------------------------------------------------

    def _examine(self, offer: Offer) -> Callable[[], IncomingSnapshot]:
        """Check an offered snapshot. Return a job that opens its files; see `SnapshotReceiver`."""
        try:
            manifest = Manifest.decode(offer.manifest)
            if manifest.membership:
                decode_membership(manifest.membership)
        except ProtocolError as garbage:
            raise SnapshotRefused(str(garbage)) from None
        if manifest.snapshot_id != offer.snapshot_id:
            raise SnapshotRefused("its manifest names another snapshot")
        if manifest.index <= self._group.commit_index:
            raise SnapshotRefused(f"the receiver has entry {manifest.index} already")
        data_dir = self._disks.data_dir
        return partial(
            IncomingSnapshot,
            data_dir.incoming_path,
            manifest,
            have=[data_dir.state_path],
            reserved_bytes=self._disks.space.floor_bytes,
        )

    def _on_complete(self, received: IncomingSnapshot) -> None:
        manifest, group = received.manifest, self._group
        log.info("received snapshot %d, %d MB", manifest.index, manifest.size_bytes >> 20)
        self._received = received
        if not group.offer_snapshot(manifest.entry_id, manifest.membership):
            self._incoming.submit(received.discard)

    def install(self, entry_id: EntryId) -> None:
        """Durably replace the state by the received snapshot. Blocks. Raises StorageFailure."""
        received, disks = self._received, self._disks
        assert received is not None, "no snapshot was received"
        assert received.manifest.entry_id == entry_id, f"received another snapshot than {entry_id}"
        disks.data_dir.install_state(received)
        close_old = disks.kv_store.switch_to(disks.data_dir.state_path)

        def clear_away() -> None:
            close_old()
            disks.data_dir.remove_old_states()

        self._incoming.submit(clear_away)


@dataclass(slots=True)
class _CatchUp:
    has_index: int
    goal_index: int
    #: Time of the last progress.
    progress_ns: int


class CatchUps:
    """Tracks the followers that catch up after a snapshot, and the part of the log that they need."""

    def __init__(self, *, abandon_ms: int) -> None:
        """A follower that makes no progress for `abandon_ms` is dropped."""
        self._abandon_ns = abandon_ms * 1_000_000
        self._catch_ups: dict[int, _CatchUp] = {}

    def __len__(self) -> int:
        return len(self._catch_ups)

    @property
    def needed_index(self) -> int | None:
        """The log must keep the entries after this index. None if no follower is catching up."""
        return min((each.has_index for each in self._catch_ups.values()), default=None)

    def begin(self, node_id: int, *, has_index: int, goal_index: int, now_ns: int) -> None:
        """Track a follower that has a snapshot up to `has_index`, until it has the log up to `goal_index`."""
        self._catch_ups[node_id] = _CatchUp(has_index, goal_index, now_ns)

    def look(self, match_indexes: Mapping[int, int], now_ns: int) -> None:
        """Update the progress, by node id. Nodes that are missing here are not followers any more."""
        for node_id, catch_up in list(self._catch_ups.items()):
            match_index = match_indexes.get(node_id)
            if match_index is not None and match_index > catch_up.has_index:
                catch_up.has_index, catch_up.progress_ns = match_index, now_ns
            is_stuck = now_ns - catch_up.progress_ns >= self._abandon_ns
            if match_index is None or is_stuck or catch_up.has_index >= catch_up.goal_index:
                del self._catch_ups[node_id]
