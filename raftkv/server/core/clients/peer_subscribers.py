"""Exchanges subscriber counts with the other nodes.

PUBLISH and PUBSUB use these counts inside scripts, which cannot wait for other nodes. Message delivery never
depends on them.

A report contains the current counts for a few changed channels and patterns. The next report is sent once the
peer acknowledges it, so a slow peer gets fewer reports, and no report keeps a peer busy for long.

Reports are numbered, and a node with subscribers sends an empty one each second. A peer that has missed a
report, or has restarted, rejects the next one. The sender then starts over with all its subscriptions.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec

from raftkv.engine.group.clock import Clock
from raftkv.engine.storage.threads import Loop
from raftkv.engine.transport.transport import Transport
from raftkv.server.core.session.subscriptions import (
    PATTERN,
    ReportedSubscriptions,
    Subscriptions,
    TopicKind,
    subscription_bytes,
)

#: Maximum total `subscription_bytes` per report: about 60 channels, or 2 KB of patterns to compile.
_REPORT_BYTES: Final = 32 << 10
#: A peer's unreported changes are dropped once they exceed the number of subscribed names by this many,
#: because starting over is cheaper.
_SURPLUS_CHANGES_MAX: Final = 1024
#: A peer's subscriber counts expire after this many seconds without a report.
_SILENT_SECONDS_MAX: Final = 3


class SubscribersReport(msgspec.Struct, array_like=True, tag=4):
    """A peer message with the sender's subscriber counts for some channels and patterns."""

    seq: int
    #: True if this report supersedes all earlier reports from the sender.
    is_first: bool
    counts: list[tuple[TopicKind, bytes, Annotated[int, msgspec.Meta(ge=0)]]]


class SubscribersReceipt(msgspec.Struct, array_like=True, tag=5):
    """The acknowledgment of the `SubscribersReport` with this `seq`."""

    seq: int
    is_accepted: bool


@dataclass(slots=True)
class _Sent:
    """Tracks which subscriber counts were sent to one peer, and which have yet to be sent."""

    #: The number of the last report.
    seq: int
    #: The number of the last report with changes. Receipts for earlier reports are stale.
    changes_seq: int = 0
    awaits_receipt: bool = False
    #: The names whose counts have yet to be sent, oldest first. None if the next report has to start over.
    unreported: OrderedDict[tuple[TopicKind, bytes], None] | None = None


@dataclass(slots=True)
class _Received:
    """The sequence number and age of the last subscriber report that was accepted from one peer."""

    seq: int
    age_seconds: int = 0


class PeerSubscribers:
    """Exchanges subscriber counts with the other nodes in the Raft group."""

    def __init__(
        self, own: Subscriptions, links: Transport, loop: Loop, clock: Clock, bytes_max: int
    ) -> None:
        """Prepare to report this node's subscriptions, `own`, to its peers, and to receive theirs.

        `bytes_max` limits the total memory for the peers' subscriptions.
        """
        self._own = own
        self._links = links
        self._loop = loop
        self._clock = clock
        self.reported = ReportedSubscriptions(bytes_max)
        self.reported.listen(self._update_patterns)
        #: The union of this node's patterns and the reported ones.
        self.patterns: set[bytes] = set()
        #: Both by node id.
        self._sent: dict[int, _Sent] = {}
        self._received: dict[int, _Received] = {}
        self._is_scheduled = False

    def _update_patterns(self, kind: TopicKind, name: bytes) -> None:
        if kind is not PATTERN:
            return
        if name in self._own.topics[PATTERN] or name in self.reported.topics[PATTERN]:
            self.patterns.add(name)
        else:
            self.patterns.discard(name)

    def on_change(self, kind: TopicKind, name: bytes) -> None:
        """Record that a client of this node has subscribed or unsubscribed."""
        self._update_patterns(kind, name)
        changes_max = sum(map(len, self._own.topics)) + _SURPLUS_CHANGES_MAX
        for sent in self._sent.values():
            if sent.unreported is not None:
                sent.unreported[kind, name] = None
                if len(sent.unreported) > changes_max:
                    sent.unreported = None
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._report_to_all)

    def _report_to_all(self) -> None:
        self._is_scheduled = False
        for peer in self._links.peer_ids:
            # Sequence numbers start at the current time, so receipts from before a restart never match.
            self._report(peer, self._sent.setdefault(peer, _Sent(self._clock.wall_us())))

    def _report(self, peer: int, sent: _Sent) -> None:
        """Send `peer` a batch of changed subscriber counts, unless the previous batch is unacknowledged."""
        is_first = sent.unreported is None
        if sent.awaits_receipt or not (is_first or sent.unreported):
            return
        topics = self._own.topics
        if sent.unreported is None:
            sent.unreported = OrderedDict.fromkeys(
                (kind, name) for kind in TopicKind for name in topics[kind]
            )
        counts = []
        size_bytes = 0
        while sent.unreported and size_bytes < _REPORT_BYTES:
            (kind, name), _ = sent.unreported.popitem(last=False)
            topic = topics[kind].get(name)
            counts.append((kind, name, len(topic.subscribers) if topic else 0))
            size_bytes += subscription_bytes(kind, name)
        sent.seq += 1
        sent.changes_seq = sent.seq
        sent.awaits_receipt = True
        self._send(peer, SubscribersReport(sent.seq, is_first, counts))

    def _send(self, peer: int, message: SubscribersReport | SubscribersReceipt) -> None:
        self._links.send_pubsub(peer, msgspec.msgpack.encode(message))

    def on_receipt(self, peer: int, receipt: SubscribersReceipt) -> None:
        sent = self._sent.get(peer)
        if sent is not None and sent.changes_seq <= receipt.seq <= sent.seq:
            sent.awaits_receipt = False
            if not receipt.is_accepted:
                sent.unreported = None
            self._report(peer, sent)

    def on_report(self, peer: int, report: SubscribersReport) -> None:
        last = self._received.get(peer)
        is_accepted = report.is_first or (last is not None and report.seq == last.seq + 1)
        if report.is_first:
            self.reported.remove_all(peer)
        if is_accepted:
            self._received[peer] = _Received(report.seq)
            for kind, name, count in report.counts:
                self.reported.set_count(peer, kind, name, count)
        self._send(peer, SubscribersReceipt(report.seq, is_accepted))

    def on_second(self) -> None:
        """Expire the subscriber counts of unresponsive peers, and send empty reports as heartbeats."""
        for peer, received in list(self._received.items()):
            received.age_seconds += 1
            if received.age_seconds > _SILENT_SECONDS_MAX:
                del self._received[peer]
                self.reported.remove_all(peer)
        for peer, sent in list(self._sent.items()):
            if peer in self._links.peer_ids and (self._own.size_bytes or sent.awaits_receipt):
                sent.seq += 1
                self._send(peer, SubscribersReport(sent.seq, False, []))
            else:
                del self._sent[peer]
        if self._own.size_bytes:  # there may be a new peer
            self._report_to_all()
