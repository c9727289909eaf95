"""Delivers published messages to the subscribers of all nodes, at most once and without Raft.

A message is queued, then copied to each local subscriber's `PushBuffer`, which batches socket writes. Once
per event loop iteration, new messages are also sent to all peers, which reply with their receiver counts.
`sharding.publisher` forwards them to other shards.

All queues are first in, first out, so the messages of one publisher keep their order. Every node gets every
message, because a node's view of its peers' subscribers may not include the latest subscriptions.

If PUBLISH runs in a script or is pipelined after a write, its message is sent once the log entry is applied.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial, reduce
from itertools import chain, compress, repeat
from operator import or_
from typing import Annotated, Any, Final

import msgspec

from raftkv.engine.group.clock import Clock
from raftkv.engine.storage.threads import Loop
from raftkv.engine.transport.transport import Transport
from raftkv.raft.types import NOBODY, ProtocolError
from raftkv.server.core.clients.peer_subscribers import PeerSubscribers, SubscribersReceipt, SubscribersReport
from raftkv.server.core.clients.reply_queue import ReplyQueue
from raftkv.server.core.command_table import LateReply
from raftkv.server.core.commands.connection.pubsub import on_unsubscribe
from raftkv.server.core.resp.replies import RESP3, Reply, encode
from raftkv.server.core.session.session import Session
from raftkv.server.core.session.subscriptions import (
    CHANNEL,
    COUNTED_CHANNELS_MAX,
    PATTERN,
    SHARD,
    TOO_MANY_TO_LIST,
    Subscriptions,
    Tally,
    Topic,
    TopicKind,
    Verb,
)

#: Time after which pub/sub yields to the rest of the node.
_SLICE_NS: Final = 5_000_000
#: Work limit for one round of deliveries, after which all push buffers are flushed. A message costs 1 per
#: subscriber, and 1 per 256 bytes.
_ROUND_COST: Final = 20_000
#: Size limit for queued deliveries, and for queued peer requests. Further messages are dropped.
_QUEUE_BYTES_MAX: Final = 64 << 20
#: Size limit for the messages held back until a client's EXEC replies. Further messages are dropped.
_HELD_BYTES_MAX: Final = 32 << 20
#: Size at which a broadcast to the peers is sent immediately, instead of collecting more requests.
_BROADCAST_BYTES: Final = 128 << 10
#: Memory overhead per queued request, excluding its arguments.
_REQUEST_BYTES: Final = 256
#: Ticks without a receipt after which replies stop waiting for a peer. Unlike time, ticks do not pass while
#: this node itself stalls.
_RECEIPT_TIMEOUT_TICKS: Final = 25
#: Ticks after which messages overtake a queued keyspace notification. Writes are not slowed down for their
#: events, so with many subscribers or patterns the queue can take minutes.
_OVERTAKE_TICKS: Final = 100
#: Where a delivery comes from.
_PEER, _CLIENT, _EVENT = range(3)
#: Longer messages are written alone. Joined with others, they would be copied for each subscriber.
_SHARED_BYTES: Final = 16 << 10
#: By `TopicKind`: the encoded start of a message, without the first byte, which differs in RESP2 and RESP3.
_HEADERS: Final = (b"3\r\n$7\r\nmessage\r\n", b"4\r\n$8\r\npmessage\r\n", b"3\r\n$8\r\nsmessage\r\n")
#: An argument of `Verb.CHECK_PATTERNS`: a node's id, and the checksum of its patterns.
_VERSION_FORMAT: Final = b"%d:%x"

_Request = tuple[Verb, TopicKind, Annotated[list[bytes], msgspec.Meta(max_length=COUNTED_CHANNELS_MAX)]]


class Broadcast(msgspec.Struct, array_like=True, tag=1):
    """Published messages and PUBSUB queries that a node sends to all its peers.

    Each peer answers with a `PeerReceipt` of the same `seq`, unless `seq` is 0.
    """

    seq: int
    requests: Annotated[list[_Request], msgspec.Meta(max_length=_BROADCAST_BYTES // _REQUEST_BYTES)]


class PeerReceipt(msgspec.Struct, array_like=True, tag=2):
    """A peer's results for the batch of PUBLISH and PUBSUB requests that has the sequence number `seq`."""

    seq: int
    tallies: list[Tally]


@dataclass(slots=True)
class _PendingBroadcast:
    """A batch of PUBLISH and PUBSUB requests that was sent to all peers, and awaits their responses."""

    #: By request position: the running tally, the function that turns it into a reply, and the receiver.
    replies: dict[int, tuple[Tally, Callable[[Tally], Reply], LateReply]] = field(default_factory=dict)
    missing_count: int = 0
    seq: int = 0


@dataclass(slots=True)
class _AwaitedReceipts:
    """The batches of PUBLISH and PUBSUB requests that one peer has not answered yet."""

    broadcasts: deque[_PendingBroadcast] = field(default_factory=deque)
    #: Number of ticks since the peer's last receipt.
    ticks: int = 0


@dataclass(slots=True)
class _Postponed:
    """A pub/sub message from a committed write, such as a script, that is queued for publishing."""

    tick: int
    kind: TopicKind
    args: list[bytes]
    later: LateReply | None
    all_nodes: bool


@dataclass(slots=True)
class _Delivery:
    #: The topics that have yet to get the message, in reverse order.
    topics: list[Topic]
    #: The encoded channel and message.
    body: bytes
    #: `Subscriptions.seq` when the message was published. Later subscribers do not get the message.
    seq: int
    cost: int
    size_bytes: int
    source: int


@dataclass(slots=True, eq=False)
class PushBuffer:
    """Buffers pub/sub output for one client so that many messages share one socket write.

    It also buffers the PUBLISH and PUBSUB replies that had to wait for results from other nodes.
    """

    session: Session
    replies: ReplyQueue
    #: `Client.resolve`, `Connection.write` and `Client.adopt_session`.
    resolve: Callable[[int, list[Reply]], None]
    write: Callable[[bytes | None], None]
    adopt_session: Callable[[], None]
    pushes: list[bytes] = field(default_factory=list)
    #: The sequence numbers that are reserved for late replies, and the replies received so far.
    seqs: range = range(0)
    results: list[Reply] = field(default_factory=list)
    #: True while messages are held back until the reply to EXEC is sent; see `PubSub.holding`.
    is_held: bool = False
    held_bytes: int = 0
    #: Size of the invalidations and MONITOR lines pushed since the client stopped reading.
    unread_bytes: int = 0
    #: The client's place in line while it waits to publish: the counts of delivered and of resumed messages
    #: that must be reached, and the tick at which it first asked. See `PubSub.maybe_admit`.
    ticket: tuple[int, int, int] | None = None

    @property
    def has_all_pending(self) -> bool:
        """True if the client's only unanswered requests are pub/sub commands awaiting other nodes' responses.

        In that case, the client's next PUBLISH can start immediately.
        """
        return len(self.seqs) == self.replies.pending + len(self.replies.answers)

    def count_unread(self, size_bytes: int) -> int:
        """Count `size_bytes` of invalidation or MONITOR output as unread, and return the client's total.

        The total is reset to 0 if the client's output buffer is not full.
        """
        self.unread_bytes = self.unread_bytes + size_bytes if self.session.connection.is_output_full else 0
        return self.unread_bytes

    def release_pushes(self) -> None:
        """Move the collected messages into the reply queue, behind the replies that are ready.

        Messages have no sequence numbers, so CLIENT REPLY never suppresses them.
        """
        if self.pushes:
            self.replies.add_pushes(self.pushes)
            self.pushes = []

    def _write_pushes(self) -> None:
        is_ending = self.session.is_closing or self.session.connection.has_ended
        if not is_ending:  # else a write may close the socket
            self.release_pushes()
            self.write(self.replies.take())

    def flush(self) -> None:
        if self.is_held:
            return
        if self.pushes and max(map(len, self.pushes)) > _SHARED_BYTES:
            pushes = self.pushes
            self.pushes = []
            for push in pushes:
                if len(push) > _SHARED_BYTES:
                    self._write_pushes()
                self.pushes.append(push)
                if len(push) > _SHARED_BYTES:
                    self._write_pushes()
        if self.pushes and not self.session.is_closing:
            self.release_pushes()
        self.pushes = []
        if results := self.results:
            first = self.seqs[0]
            self.seqs = self.seqs[len(results) :]
            self.results = []
            self.resolve(first, results)
        elif not self.session.connection.is_lost:
            self.write(self.replies.take())


class PubSub:
    """Publishes and delivers the pub/sub messages of one node. Implements `PubSubView` and `Subscribers`.

    Publishing only queues a message. It is written to the subscribers in a later event loop iteration.
    """

    # CPython 3.11 reads attributes more slowly if an object without slots has 30 or more.
    __slots__ = (
        "_awaited",
        "_clock",
        "_costs",
        "_decoder",
        "_delivered_count",
        "_deliveries",
        "_deliveries_bytes",
        "_events",
        "_events_bytes",
        "_handlers",
        "_incoming",
        "_incoming_bytes",
        "_is_scheduled",
        "_links",
        "_loop",
        "_next_broadcast",
        "_outgoing",
        "_outgoing_bytes",
        "_pending",
        "_postponed",
        "_postponed_bytes",
        "_publish_listeners",
        "_resumed_count",
        "_round_budget",
        "_seq",
        "_ticks",
        "_unflushed",
        "_used_ns",
        "dropped_count",
        "peers",
        "push_buffers",
        "subscriptions",
    )

    def __init__(
        self,
        links: Transport,
        loop: Loop,
        clock: Clock,
        push_buffers: dict[int, PushBuffer],
        subscribed_bytes_max: int,
    ) -> None:
        """Set up pub/sub. `push_buffers` has each client's buffer of outgoing messages, by client id.

        `subscribed_bytes_max` limits the memory used by subscriptions.
        """
        self._links = links
        self._loop = loop
        self._clock = clock
        self.subscriptions = Subscriptions(subscribed_bytes_max)
        self.peers = PeerSubscribers(self.subscriptions, links, loop, clock, subscribed_bytes_max)
        #: The push buffer of each connected client, by client id. The Sentinel ports share this dict,
        #: although they have their own channels.
        self.push_buffers = push_buffers
        #: Messages that were not sent to a peer, or not delivered here, as far as this node knows.
        self.dropped_count = 0
        self._publish_listeners: list[Callable[[Iterable[list[bytes]]], None]] = []
        self._is_scheduled = False
        self._unflushed: deque[PushBuffer] = deque()
        self._deliveries: deque[_Delivery] = deque()
        #: Messages of log entries, and keyspace notifications, that wait for a time slice. Each has the value
        #: of `_ticks` when it was queued.
        self._postponed: deque[_Postponed] = deque()
        self._events: deque[tuple[int, list[bytes]]] = deque()
        self._postponed_bytes = 0
        self._events_bytes = 0
        self._ticks = 0
        #: Time spent on `_postponed` and `_events` since the start of the last `_iterate`.
        self._used_ns = 0
        #: Number of messages that have left `_deliveries`, and `_postponed`.
        self._delivered_count = 0
        self._resumed_count = 0
        #: Cost of the queued deliveries, by source. With one sum, one source could starve the others.
        self._costs = [0, 0, 0]
        #: What is left of `_ROUND_COST` until the push buffers must be flushed.
        self._round_budget = _ROUND_COST
        #: The peers' broadcasts: sender, requests, the receipt so far, size.
        self._incoming: deque[tuple[int, list[_Request], PeerReceipt, int]] = deque()
        self._outgoing: list[_Request] = []
        self._deliveries_bytes = 0
        self._incoming_bytes = 0
        self._outgoing_bytes = 0
        #: The replies that wait for `_outgoing`, and for the broadcasts that were sent.
        self._next_broadcast = _PendingBroadcast()
        self._pending: deque[_PendingBroadcast] = deque()
        #: Sequence number of the last broadcast. It starts at the current time, so receipts from before a
        #: restart never match.
        self._seq = clock.wall_us()
        self._awaited: defaultdict[int, _AwaitedReceipts] = defaultdict(_AwaitedReceipts)
        self._handlers: dict[type, Callable[[int, Any], None]] = {}
        self.add_frame_handler(PeerReceipt, self._on_receipt)
        self.add_frame_handler(SubscribersReport, self.peers.on_report)
        self.add_frame_handler(SubscribersReceipt, self.peers.on_receipt)

    def add_publish_listener(self, listener: Callable[[Iterable[list[bytes]]], None]) -> None:
        """Call `listener` with each batch of [channel, message] pairs that is published on this node.

        Sharding uses this to forward the messages to other shards.
        """
        self._publish_listeners.append(listener)

    def add_frame_handler(self, frame_type: type, handler: Callable[[int, Any], None]) -> None:
        """Call `handler(sender id, message)` for each peer message of the class `frame_type`.

        `frame_type` must be a msgspec Struct with a unique tag.
        """
        self._handlers[frame_type] = handler
        frame_types: Any = reduce(or_, self._handlers, Broadcast)
        self._decoder = msgspec.msgpack.Decoder(frame_types)

    # -- clients ----------------------------------------------------------------------------

    def add(self, push_buffer: PushBuffer) -> None:
        """Register a new client's buffer for outgoing pub/sub messages."""
        self.push_buffers[push_buffer.session.client_id] = push_buffer

    def maybe_admit(self, push_buffer: PushBuffer) -> bool:
        """Return True if the client of `push_buffer` may publish now, or False if it must retry later.

        While deliveries are backed up, a client waits only for the messages that were queued before its
        first attempt, so a busy publisher cannot starve it.
        """
        if self._postponed or self._events or self._costs[_CLIENT] > _ROUND_COST:
            if push_buffer.ticket is None:
                push_buffer.ticket = (
                    self._delivered_count + len(self._deliveries),
                    self._resumed_count + len(self._postponed),
                    self._ticks,
                )
            delivered_count, resumed_count, tick = push_buffer.ticket
            is_early = self._delivered_count < delivered_count or self._resumed_count < resumed_count
            if is_early or self._must_follow_events(tick) or self._deliveries_bytes > _QUEUE_BYTES_MAX // 2:
                return False
        push_buffer.ticket = None
        return True

    def _must_follow_events(self, tick: int) -> bool:
        """True if a queued message must wait until earlier keyspace notifications have been published.

        `tick` is the time at which the message was queued, counted in calls to `on_tick`.
        """
        return bool(self._events) and self._ticks - _OVERTAKE_TICKS < self._events[0][0] <= tick

    def publish(
        self,
        channel: bytes,
        message: bytes,
        *,
        is_shard: bool,
        later: LateReply | None = None,
        all_nodes: bool = False,
    ) -> None:
        """Queue a message from a committed write, such as a script, for the subscribers of all nodes.

        `is_shard` is True for SPUBLISH. `later`, if given, is the pending PUBLISH reply. It gets the number
        of receivers on this node, or with `all_nodes` in the whole Raft group.
        """
        if self._postponed_bytes > _QUEUE_BYTES_MAX:
            self.dropped_count += 1
            if later:
                self._pass_on(0, later)
            return
        kind = SHARD if is_shard else CHANNEL
        self._postponed.append(_Postponed(self._ticks, kind, [channel, message], later, all_nodes))
        self._postponed_bytes += _REQUEST_BYTES + len(channel) + len(message)
        if len(self._postponed) == 1:
            self._publish_postponed()

    def _pass_on(self, count: Reply | LateReply, later: LateReply) -> None:
        """Complete the pending PUBLISH reply `later` with `count`, the number of receivers.

        `count` may itself be a future. The reply is always completed asynchronously so that the caller can
        register its callback first.
        """

        def give(reply: Reply) -> None:
            later.on_reply(reply)

        if isinstance(count, LateReply):
            count.send_to(give)
        else:
            self._loop.call_soon(partial(give, count))

    def maybe_await_counts(
        self, replies: Sequence[Reply | LateReply], deliver: Callable[[list[Reply]], None]
    ) -> bool:
        """Return True if `replies` cannot be sent yet, because a PUBLISH reply lacks its receiver count.

        In that case, `deliver` is called with the completed replies once all receiver counts are known.
        """
        late = {position: reply for position, reply in enumerate(replies) if isinstance(reply, LateReply)}
        complete = [None if isinstance(reply, LateReply) else reply for reply in replies]

        def put(position: int, reply: Reply) -> None:
            complete[position] = reply
            del late[position]
            if not late:
                self._loop.call_soon(partial(deliver, complete))

        for position, later in late.items():
            later.send_to(partial(put, position))
        return bool(late)

    def publish_events(self, messages: list[list[bytes]]) -> None:
        """Publish keyspace or Sentinel events, as [channel, message] pairs, to this node's clients only."""
        # Peers generate the events for their own subscribers.
        if not self.subscriptions.size_bytes:
            return
        if self._events_bytes > _QUEUE_BYTES_MAX:
            self.dropped_count += len(messages)
        elif messages:
            self._events += zip(repeat(self._ticks), messages)
            self._events_bytes += _REQUEST_BYTES * len(messages) + sum(map(len, chain(*messages)))
            self._publish_postponed()

    def _publish_postponed(self) -> None:
        """Publish queued keyspace notifications, and queued messages from committed writes such as scripts.

        Stop when pub/sub has used up its time slice in this event loop iteration.
        """
        self._schedule()
        while self._used_ns < _SLICE_NS:
            begin_ns = self._clock.now_ns()
            if self._postponed and not self._must_follow_events(self._postponed[0].tick):
                message = self._postponed.popleft()
                self._postponed_bytes -= _REQUEST_BYTES + sum(map(len, message.args))
                self._resumed_count += 1
                count = self.run(
                    Verb.PUBLISH,
                    message.kind,
                    message.args,
                    lambda tally: tally.counts[0],
                    all_nodes=message.all_nodes,
                )
                if message.later:
                    self._pass_on(count, message.later)
                self._maybe_publish_event(message.tick)  # alternate with any events that it overtook
            elif not self._maybe_publish_event(self._ticks):
                break
            self._used_ns += self._clock.now_ns() - begin_ns

    def _maybe_publish_event(self, tick: int) -> bool:
        """Publish the oldest queued keyspace notification. Return False if none can be published now.

        Notifications queued after the timer tick number `tick` are not eligible.
        """
        if not self._events or self._events[0][0] > tick or self._costs[_EVENT] > _ROUND_COST:
            return False
        _, args = self._events.popleft()
        self._events_bytes -= _REQUEST_BYTES + sum(map(len, args))
        self._execute(Verb.PUBLISH, CHANNEL, args, _EVENT)
        return True

    def count_receivers(self, channel: bytes, *, is_shard: bool, all_nodes: bool = False) -> int:
        """Return the number of receivers that a PUBLISH, or SPUBLISH if `is_shard`, would have on this node.

        With `all_nodes`, add the receivers that the peers last reported.
        """
        kind = SHARD if is_shard else CHANNEL
        count = self.subscriptions.count_receivers(kind, channel)
        return count + self.peers.reported.count_receivers(kind, channel) if all_nodes else count

    def reported_tally(self, verb: Verb, kind: TopicKind, args: list[bytes]) -> Tally:
        tally = self.subscriptions.tally(verb, kind, args)
        tally.add(self.peers.reported.tally(verb, kind, args))
        return tally

    @property
    def _patterns_version(self) -> bytes:
        return _VERSION_FORMAT % (self._links.node_id, self.subscriptions.patterns_checksum)

    def count_patterns(self, *, may_wait: bool) -> Reply | LateReply:
        """Count the distinct subscribed patterns across all nodes, for PUBSUB NUMPAT.

        With `may_wait`, the peers are queried, so the result may be a `LateReply`. Otherwise the count is
        based on their last reports.
        """
        # Several nodes may have the same pattern, so their counts can't be added. Instead, each peer
        # confirms the checksum of the patterns that it has reported, and lists them only if that is stale.
        count = len(self.peers.patterns)
        if not may_wait:
            return count
        reported = self.peers.reported.names[PATTERN]
        known: list[Iterable[bytes]] = [self.subscriptions.topics[PATTERN], *reported.values()]
        args = [self._patterns_version]
        args += [_VERSION_FORMAT % (peer, self.peers.reported.checksums[peer]) for peer in reported]

        def shape(tally: Tally) -> Reply:
            if tally.is_refused:
                return TOO_MANY_TO_LIST
            if all(tally.counts) and not tally.names:
                return count
            return len(set(tally.names).union(*compress(known, tally.counts)))

        return self.run(Verb.CHECK_PATTERNS, PATTERN, args, shape, all_nodes=True)

    def run(
        self,
        verb: Verb,
        kind: TopicKind,
        args: list[bytes],
        shape: Callable[[Tally], Reply],
        *,
        all_nodes: bool,
    ) -> Reply | LateReply:
        tally = self._execute(verb, kind, args, _CLIENT)
        later = None
        if all_nodes and self._links.peer_ids:
            later = LateReply()
            self._next_broadcast.replies[len(self._outgoing)] = tally, shape, later
        if later or verb is Verb.PUBLISH:
            self._add_request((verb, kind, args))
        return later or shape(tally)

    @contextmanager
    def holding(self, client_id: int) -> Iterator[None]:
        """Hold back a client's messages during EXEC so that they never precede its SUBSCRIBE reply."""
        push_buffer = self.push_buffers[client_id]
        push_buffer.release_pushes()
        push_buffer.is_held = not push_buffer.session.is_subscribed
        yield
        push_buffer.is_held = False
        push_buffer.held_bytes = 0
        if push_buffer.pushes:
            self._loop.call_soon(push_buffer.flush)

    def reserve(self, push_buffer: PushBuffer, later: LateReply) -> None:
        """Keep a place in a client's reply order for `later`, a pub/sub reply that waits for other nodes.

        The client must have no pending replies other than such pub/sub replies.
        """

        def on_reply(reply: Reply) -> None:
            if not (push_buffer.pushes or push_buffer.results):
                self._unflushed.append(push_buffer)
            push_buffer.results.append(reply)

        seq = push_buffer.replies.reserve(1)
        push_buffer.seqs = range(seq - len(push_buffer.seqs), seq + 1)
        later.send_to(on_reply)

    def forget(self, client_id: int) -> None:
        """Remove all state for a disconnected client."""
        push_buffer = self.push_buffers.pop(client_id, None)
        if push_buffer is not None and push_buffer.session.is_subscribed:
            push_buffer.session.subscriptions.remove_all(client_id)

    def end_shard_channels(self, has_left: Callable[[bytes], bool]) -> None:
        """Unsubscribe and notify all subscribers of shard channels whose slots have migrated away.

        `has_left` returns True for the name of such a channel.
        """
        for topic in [topic for name, topic in self.subscriptions.topics[SHARD].items() if has_left(name)]:
            for client_id in list(topic.subscribers):
                push_buffer = self.push_buffers[client_id]
                if not (push_buffer.pushes or push_buffer.results):
                    self._unflushed.append(push_buffer)
                confirmation = on_unsubscribe(SHARD, push_buffer.session, [b"sunsubscribe", topic.name])
                push_buffer.pushes.append(confirmation.data)
                push_buffer.adopt_session()  # after its last subscription, it may send any command again
        self._schedule()

    # -- delivery ---------------------------------------------------------------------------

    def _execute(self, verb: Verb, kind: TopicKind, args: list[bytes], source: int) -> Tally:
        if verb is Verb.CHECK_PATTERNS:
            matches = [int(each == self._patterns_version) for each in args]
            listed = Tally() if any(matches) else self.subscriptions.tally(Verb.LIST, PATTERN, [])
            return Tally(matches, listed.names, listed.is_refused)
        if verb is not Verb.PUBLISH:
            return self.subscriptions.tally(verb, kind, args)
        channel, message = args
        topics, is_complete = self.subscriptions.find(kind, channel)
        if topics and self._deliveries_bytes > _QUEUE_BYTES_MAX:
            topics = []
            is_complete = False
        self.dropped_count += not is_complete
        if not topics:
            return Tally([0])
        count = sum([len(topic.subscribers) for topic in topics])
        body = b"$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(channel), channel, len(message), message)
        cost = count + (len(body) >> 8)
        size_bytes = _REQUEST_BYTES + len(body) + 8 * len(topics)
        self._deliveries.append(
            _Delivery(topics[::-1], body, self.subscriptions.seq, cost, size_bytes, source)
        )
        self._costs[source] += cost
        self._deliveries_bytes += size_bytes
        self._deliver()
        return Tally([count])

    def _deliver(self) -> None:
        """Copy queued messages into their subscribers' buffers. A large backlog takes several calls."""
        while self._deliveries and self._round_budget > 0:
            delivery = self._deliveries[0]
            topic = delivery.topics.pop()
            header = _HEADERS[topic.kind] + (encode(topic.name, RESP3) if topic.kind is PATTERN else b"")
            array = b"*" + header + delivery.body
            push = b">" + header + delivery.body
            for client_id, seq in topic.subscribers.items():
                if seq <= delivery.seq:
                    push_buffer = self.push_buffers[client_id]
                    if push_buffer.is_held:  # the connection's output limit does not see these
                        push_buffer.held_bytes += len(push)
                        if push_buffer.held_bytes > _HELD_BYTES_MAX:
                            self.dropped_count += 1
                            continue
                    if not (push_buffer.pushes or push_buffer.results):
                        self._unflushed.append(push_buffer)
                    push_buffer.pushes.append(push if push_buffer.session.protocol == RESP3 else array)
            self._round_budget -= 1 + len(topic.subscribers) + (len(push) >> 8)
            if not delivery.topics:
                self._deliveries.popleft()
                self._delivered_count += 1
                self._costs[delivery.source] -= delivery.cost
                self._deliveries_bytes -= delivery.size_bytes

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._iterate)

    def _iterate(self) -> None:
        """Do the queued pub/sub work: publish, exchange broadcasts with peers, and write to subscribers.

        Each stage has a time limit. If work is left, another call is scheduled.
        """
        self._is_scheduled = False
        now_ns = self._clock.now_ns
        self._used_ns = 0
        if self._postponed or self._events:
            self._publish_postponed()
        if self._outgoing:
            self._broadcast()
        end_ns = now_ns() + _SLICE_NS
        while self._incoming and self._costs[_PEER] <= _ROUND_COST and now_ns() < end_ns:
            self._execute_incoming()
        end_ns = now_ns() + _SLICE_NS
        while self._is_oldest_complete() and now_ns() < end_ns:
            for tally, shape, later in self._pending.popleft().replies.values():
                later.on_reply(shape(tally))
        end_ns = now_ns() + _SLICE_NS
        while self._unflushed and now_ns() < end_ns:
            self._unflushed.popleft().flush()
        if not self._unflushed:
            self._round_budget = _ROUND_COST
            self._deliver()
        if self._unflushed or self._deliveries or self._incoming or self._is_oldest_complete():
            self._schedule()

    # -- peers ------------------------------------------------------------------------------

    def _add_request(self, request: _Request) -> None:
        self._outgoing.append(request)
        self._outgoing_bytes += _REQUEST_BYTES + len(request[2]) + sum(map(len, request[2]))
        # A list of names can be long, so a receipt has only one.
        if self._outgoing_bytes >= _BROADCAST_BYTES or request[0] in (Verb.LIST, Verb.CHECK_PATTERNS):
            self._broadcast()
        self._schedule()

    def _broadcast(self) -> None:
        requests = self._outgoing
        pending = self._next_broadcast
        self._outgoing = []
        self._outgoing_bytes = 0
        self._next_broadcast = _PendingBroadcast()
        if pending.replies:
            self._seq += 1
            pending.seq = self._seq
            self._pending.append(pending)
        body = msgspec.msgpack.encode(Broadcast(pending.seq, requests))
        for peer in self._links.peer_ids:
            if not self._links.send_pubsub(peer, body):
                self.dropped_count += sum(request[0] is Verb.PUBLISH for request in requests)
            elif pending.replies and self._awaited[peer].ticks < _RECEIPT_TIMEOUT_TICKS:
                self._awaited[peer].broadcasts.append(pending)
                pending.missing_count += 1
        for listener in self._publish_listeners:
            listener(args for verb, kind, args in requests if verb is Verb.PUBLISH and kind is CHANNEL)

    def _is_oldest_complete(self) -> bool:
        """True if all peers have answered, or timed out on, the oldest pending batch of pub/sub requests."""
        return bool(self._pending) and not self._pending[0].missing_count

    def on_frame(self, sender: int, body: bytes) -> None:
        """Decode and handle a pub/sub message from the peer `sender`. Raises ProtocolError if malformed."""
        try:
            frame = self._decoder.decode(body)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ProtocolError(f"invalid pub/sub frame: {error}") from None
        if not isinstance(frame, Broadcast):
            self._handlers[type(frame)](sender, frame)
        elif any(v is Verb.PUBLISH and (len(args) != 2 or k is PATTERN) for v, k, args in frame.requests):
            raise ProtocolError("PUBLISH request must contain a channel and a message")
        else:
            self._queue_incoming(sender, frame, len(body))
        self._schedule()

    def deliver_from_shard(self, messages: list[tuple[bytes, bytes]]) -> None:
        if self.subscriptions.size_bytes:
            requests = [(Verb.PUBLISH, CHANNEL, [channel, text]) for channel, text in messages]
            self._queue_incoming(NOBODY, Broadcast(0, requests), sum(map(len, chain(*messages))))
            self._schedule()

    def count_dropped(self, count: int) -> None:
        self.dropped_count += count

    def _queue_incoming(self, sender: int, broadcast: Broadcast, body_bytes: int) -> None:
        if self._incoming_bytes > _QUEUE_BYTES_MAX:
            self.dropped_count += sum(request[0] is Verb.PUBLISH for request in broadcast.requests)
        else:
            size_bytes = body_bytes + _REQUEST_BYTES * (1 + len(broadcast.requests))
            self._incoming.append((sender, broadcast.requests, PeerReceipt(broadcast.seq, []), size_bytes))
            self._incoming_bytes += size_bytes

    def _execute_incoming(self) -> None:
        """Run the next PUBLISH or PUBSUB request from the oldest batch that a peer has sent.

        After the batch's last request, send the results back if the peer asked for them.
        """
        sender, requests, receipt, size_bytes = self._incoming[0]
        if requests:
            receipt.tallies.append(self._execute(*requests[len(receipt.tallies)], _PEER))
        if len(receipt.tallies) == len(requests):
            self._incoming.popleft()
            self._incoming_bytes -= size_bytes
            if receipt.seq and not self._links.send_pubsub(sender, msgspec.msgpack.encode(receipt)):
                # The queue may be full of long lists. A short rejection is better than an incomplete reply.
                receipt.tallies = [Tally(each.counts, is_refused=True) for each in receipt.tallies]
                self._links.send_pubsub(sender, msgspec.msgpack.encode(receipt))

    def _on_receipt(self, sender: int, receipt: PeerReceipt) -> None:
        awaited = self._awaited[sender]
        awaited.ticks = 0
        while awaited.broadcasts and awaited.broadcasts[0].seq <= receipt.seq <= self._seq:
            pending = awaited.broadcasts.popleft()
            pending.missing_count -= 1
            self._schedule()
            if pending.seq < receipt.seq:  # receipts come in order, so this one was lost
                continue
            try:
                for pos, (total, _, _) in pending.replies.items():
                    total.add(receipt.tallies[pos])
            except (IndexError, ValueError):
                raise ProtocolError("pub/sub receipt does not match its broadcast") from None
        if not awaited.broadcasts:
            del self._awaited[sender]

    @property
    def needs_ticks(self) -> bool:
        """True if `on_tick` is needed: a peer's response is due, or keyspace notifications are queued."""
        return bool(self._awaited or self._events)

    def on_tick(self) -> None:
        """Time out pub/sub requests to unresponsive peers, and probe those peers until they respond."""
        self._ticks += 1
        for peer, awaited in list(self._awaited.items()):
            awaited.ticks += 1
            if awaited.ticks % _RECEIPT_TIMEOUT_TICKS == 0:
                while awaited.broadcasts:
                    awaited.broadcasts.popleft().missing_count -= 1
                self._schedule()
                if not self._links.send_pubsub(peer, msgspec.msgpack.encode(Broadcast(self._seq, []))):
                    del self._awaited[peer]
