"""SUBSCRIBE, PUBLISH, PUBSUB and their variants for patterns and shard channels.

PUBLISH reaches all nodes. SPUBLISH reaches the nodes of the shard that serves the channel's slot. On the
standalone port, subscriber counts and channel lists cover all nodes of this Raft group. On the cluster port
they cover only this node, as in Redis Cluster.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from raftkv.server.core.checks import not_served
from raftkv.server.core.command_table import CommandSpec, KeySpec, LateReply, check_count
from raftkv.server.core.commands.specs import command, container
from raftkv.server.core.keyspace.slots import slot_of
from raftkv.server.core.resp.replies import CROSS_SLOT, RESP3, CommandError, Encoded, Error, Reply, encode
from raftkv.server.core.session.session import Session
from raftkv.server.core.session.subscriptions import (
    CHANNEL,
    COUNTED_CHANNELS_MAX,
    MESSAGE_BYTES_MAX,
    PATTERN,
    SHARD,
    TOO_MANY_TO_LIST,
    Tally,
    TopicKind,
    Verb,
)

MESSAGE_TOO_LONG: Final = Error("ERR message exceeds 16 MB, no changes were made")
_NAMES_TOO_LONG: Final = Error("ERR channel names exceed 16 MB in total, no changes were made")
NO_SHARD_CHANNELS: Final = Error(
    "ERR shard channels require the cluster port in a sharded cluster;"
    " connect to that port, or use PUBLISH and SUBSCRIBE"
)
_TOO_MANY_TO_COUNT: Final = Error(f"ERR this command accepts at most {COUNTED_CHANNELS_MAX} channels")


def on_subscribe(kind: TopicKind, session: Session, args: list[bytes]) -> Reply:
    subscriptions = session.subscriptions
    names = args[1:]
    _check_names(names, is_one_slot=kind is SHARD and not session.is_standalone)
    if kind is SHARD:
        _check_shard(session, names[0])
    subscriptions.check_space(session.client_id, kind, names)
    header = _header(session, args)
    confirmations = []
    for name in names:
        session.subscription_counts[kind] += subscriptions.add(session.client_id, kind, name)
        confirmations.append(b"%b$%d\r\n%b\r\n:%d\r\n" % (header, len(name), name, _count(session, kind)))
    return Encoded(b"".join(confirmations))


def on_unsubscribe(kind: TopicKind, session: Session, args: list[bytes]) -> Encoded:
    """Unsubscribe from the named channels or patterns, or from all of this `kind` if none is named.

    The reply has one confirmation per channel or pattern. If none is named and the client has no such
    subscriptions, it has a single confirmation with a null name.
    """
    subscriptions = session.subscriptions
    names = args[1:]
    _check_names(names, is_one_slot=kind is SHARD and not session.is_standalone)
    header = _header(session, args)
    confirmations = []
    for name in names or list(subscriptions.names[kind].get(session.client_id, ())):
        session.subscription_counts[kind] -= subscriptions.remove(session.client_id, kind, name)
        confirmations.append(b"%b$%d\r\n%b\r\n:%d\r\n" % (header, len(name), name, _count(session, kind)))
    if not confirmations:
        return Encoded(b"%b%b:%d\r\n" % (header, encode(None, session.protocol), _count(session, kind)))
    return Encoded(b"".join(confirmations))


def _check_names(names: list[bytes], *, is_one_slot: bool = False) -> None:
    if sum(map(len, names)) > MESSAGE_BYTES_MAX:
        raise CommandError(_NAMES_TOO_LONG)
    if is_one_slot and len(set(map(slot_of, names))) > 1:
        raise CommandError(CROSS_SLOT)


def _check_shard(session: Session, channel: bytes) -> None:
    """Raise CommandError unless this node's shard serves the slot of a shard channel."""
    if (ownership := session.node.keyspace.ownership) is None:
        return
    if session.is_standalone:
        raise CommandError(NO_SHARD_CHANNELS)
    if not ownership.has_slot(slot := slot_of(channel)):
        raise CommandError(not_served(slot))


def _header(session: Session, args: list[bytes]) -> bytes:
    """Return the RESP prefix of a subscribe or unsubscribe confirmation: the header and the command name."""
    return (b">3\r\n" if session.protocol == RESP3 else b"*3\r\n") + encode(args[0].lower(), RESP3)


def _count(session: Session, kind: TopicKind) -> int:
    """Return the client's subscription count for a (un)subscribe confirmation.

    Channels and patterns are counted together, and shard channels separately.
    """
    counts = session.subscription_counts
    return counts[SHARD] if kind is SHARD else counts[CHANNEL] + counts[PATTERN]


def on_publish(kind: TopicKind, session: Session, args: list[bytes]) -> Reply | LateReply:
    if len(args[1]) + len(args[2]) > MESSAGE_BYTES_MAX:
        return MESSAGE_TOO_LONG
    if kind is SHARD:
        _check_shard(session, args[1])
    return session.node.pubsub.run(
        Verb.PUBLISH, kind, args[1:], lambda tally: tally.counts[0], all_nodes=session.is_standalone
    )


def _query(
    session: Session, verb: Verb, kind: TopicKind, args: list[bytes], shape: Callable[[Tally], Reply]
) -> Reply | LateReply:
    """Run a PUBSUB subcommand that lists channels or counts subscribers. `shape` formats the result.

    For a non-cluster client, the query covers the whole Raft group, so the reply may be deferred. A script
    cannot wait, so it uses the subscriptions that the other nodes last reported.
    """
    if session.is_script and session.is_standalone:
        return shape(session.node.pubsub.reported_tally(verb, kind, args))
    return session.node.pubsub.run(verb, kind, args, shape, all_nodes=session.is_standalone)


def on_channels(kind: TopicKind, session: Session, args: list[bytes]) -> Reply | LateReply:
    def shape(tally: Tally) -> Reply:
        return TOO_MANY_TO_LIST if tally.is_refused else list(dict.fromkeys(tally.names))

    check_count(args, 3)
    _check_names(args[2:])
    return _query(session, Verb.LIST, kind, args[2:], shape)


def on_numsub(kind: TopicKind, session: Session, args: list[bytes]) -> Reply | LateReply:
    def shape(tally: Tally) -> Reply:
        return [item for pair in zip(args[2:], tally.counts, strict=True) for item in pair]

    if len(args) - 2 > COUNTED_CHANNELS_MAX:  # this bounds the memory of the requests that peers queue
        return _TOO_MANY_TO_COUNT
    _check_names(args[2:])
    return _query(session, Verb.COUNT, kind, args[2:], shape)


def on_numpat(session: Session, _args: list[bytes]) -> Reply | LateReply:
    """PUBSUB NUMPAT: count the distinct patterns that clients subscribe to.

    The count covers this node in cluster mode, and the whole Raft group otherwise.
    """
    if not session.is_standalone:
        return len(session.node.pubsub.subscriptions.topics[PATTERN])
    return session.node.pubsub.count_patterns(may_wait=not session.is_script)


_QUERIES = "pubsub loading stale"
_SUBSCRIBES = f"{_QUERIES} noscript"
_PUBLISHES = f"{_QUERIES} fast may_replicate"
#: Cluster clients route shard channels like keys.
_ONE = KeySpec(1, 1, 1, ("not_key",))
_ALL = KeySpec(1, -1, 1, ("not_key",))

COMMANDS: tuple[CommandSpec, ...] = (
    command(
        "subscribe",
        -2,
        partial(on_subscribe, CHANNEL),
        _SUBSCRIBES,
        "pubsub",
        traits=["while_subscribed", "needs_connection", "subscribes"],
    ),
    command(
        "psubscribe",
        -2,
        partial(on_subscribe, PATTERN),
        _SUBSCRIBES,
        "pubsub",
        traits=["while_subscribed", "needs_connection", "subscribes"],
    ),
    command(
        "ssubscribe",
        -2,
        partial(on_subscribe, SHARD),
        _SUBSCRIBES,
        "pubsub",
        keys=_ALL,
        traits=["while_subscribed", "needs_connection", "subscribes"],
    ),
    command(
        "unsubscribe",
        -1,
        partial(on_unsubscribe, CHANNEL),
        _SUBSCRIBES,
        "pubsub",
        traits=["while_subscribed", "needs_connection"],
    ),
    command(
        "punsubscribe",
        -1,
        partial(on_unsubscribe, PATTERN),
        _SUBSCRIBES,
        "pubsub",
        traits=["while_subscribed", "needs_connection"],
    ),
    command(
        "sunsubscribe",
        -1,
        partial(on_unsubscribe, SHARD),
        _SUBSCRIBES,
        "pubsub",
        keys=_ALL,
        traits=["while_subscribed", "needs_connection"],
    ),
    command("publish", 3, partial(on_publish, CHANNEL), _PUBLISHES, "pubsub", traits=["publishes"]),
    command("spublish", 3, partial(on_publish, SHARD), _PUBLISHES, "pubsub", keys=_ONE, traits=["publishes"]),
    container(
        "pubsub",
        command(
            "pubsub|channels", -2, partial(on_channels, CHANNEL), _QUERIES, "pubsub", traits=["about_node"]
        ),
        command("pubsub|numpat", 2, on_numpat, _QUERIES, "pubsub", traits=["about_node"]),
        command("pubsub|numsub", -2, partial(on_numsub, CHANNEL), _QUERIES, "pubsub", traits=["about_node"]),
        command(
            "pubsub|shardchannels", -2, partial(on_channels, SHARD), _QUERIES, "pubsub", traits=["about_node"]
        ),
        command(
            "pubsub|shardnumsub", -2, partial(on_numsub, SHARD), _QUERIES, "pubsub", traits=["about_node"]
        ),
    ),
)
