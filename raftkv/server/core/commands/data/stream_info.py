"""XINFO and XPENDING, which describe streams and their consumer groups. Idle times use the local clock.

XINFO STREAM includes the fields for XADD IDMP and XNACK only if the stream uses these features, because
clients written for Redis 7, such as go-redis, fail on unknown fields.
"""

from collections.abc import Generator
from itertools import islice
from typing import Any, Final

from raftkv.server.core.command_table import CommandSpec, KeySpec, check_count, integer_of
from raftkv.server.core.commands.data.steps import ReadHandler, ReplyBuilder, Steps, read_command, stepwise
from raftkv.server.core.commands.data.stream_groups import NO_GROUP, find_group, read_name
from raftkv.server.core.commands.data.streams import EntryReplies, format_id, read_bound
from raftkv.server.core.commands.specs import RO_ACCESS_KEY, container
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.core.resp.integers import INT64_MAX
from raftkv.server.core.resp.replies import NO_SUCH_KEY, NULL_ARRAY, SYNTAX_ERROR, CommandError
from raftkv.server.core.types.btree import PAGE_BYTES_MAX
from raftkv.server.core.types.producers import Producers
from raftkv.server.core.types.stream_records import RELEASED, Consumer, ConsumerGroup, StreamCounters
from raftkv.server.core.types.streams import GROUPS_TAG, Stream

#: The default COUNT of XINFO STREAM FULL.
_FULL_COUNT: Final = 10
#: Costs in units of `Keyspace.work`: one reply item, and counting a consumer's pending entries.
_ITEM_WORK: Final = 256
_COUNTING_WORK: Final = 512


class _StreamReport:
    """Builds the XINFO or XPENDING reply for one stream, and enforces the reply size limit."""

    def __init__(self, keyspace: Keyspace, key: bytes, *, must_exist: bool = True) -> None:
        """Load the stream at `key`. If `must_exist` is True, a missing key raises CommandError.

        Raises WrongType if the key holds another type.
        """
        self._keyspace = keyspace
        self.stream = Stream(keyspace, key)
        self._held = ReplyBuilder(keyspace)
        if must_exist and not self.stream.exists:
            raise CommandError(NO_SUCH_KEY)

    def array(self, *items: Any) -> tuple[Any, ...]:
        """Return `items` as a reply array, and count their size towards the reply size limit.

        Integers are capped at INT64_MAX, because clients can set stream counters high enough to overflow.
        """
        self._held.add([item if type(item) is bytes else b"" for item in items])
        self._keyspace.work += _ITEM_WORK * len(items)
        return tuple([INT64_MAX if type(item) is int and item > INT64_MAX else item for item in items])

    def map(self, **fields: Any) -> dict[bytes, Any]:
        """Return the keyword arguments as a reply map. Underscores in their names become hyphens."""
        names = " ".join(fields).replace("_", "-").encode().split()
        return dict(zip(names, self.array(*fields.values(), *names), strict=False))

    def progress(self, group: ConsumerGroup) -> dict[str, Any]:
        last_id = format_id(group.last_id)
        lag = self.stream.lag(group)
        return {"last_delivered_id": last_id, "entries_read": group.read_count, "lag": lag}


def on_xpending(keyspace: Keyspace, args: list[bytes]) -> Steps:
    if len(args) == 3:
        return (yield from _summarize_pending(keyspace, args))
    words = args[3:]
    idle_ms_min = 0
    now_ms = keyspace.clock_ms
    if 3 <= len(words) <= 6 and words[0].lower() == b"idle":
        idle_ms_min = integer_of(words[1])
        words = words[2:]
    if not 3 <= len(words) <= 6:
        return SYNTAX_ERROR
    count = integer_of(words[2])
    low = read_bound(words[0])
    high = read_bound(words[1], is_end=True)
    report = _StreamReport(keyspace, args[1], must_exist=False)
    stream = report.stream
    group = find_group(report.stream, args[1], args[2])
    found: list[Any] = []
    owner = stream.consumer(group, read_name(words[3])) if words[3:] else group
    if owner is not None:
        for entry_id, delivery in stream.deliveries_of(group, owner, low, high):
            if len(found) >= count:
                break
            if (idle_ms := delivery.idle_ms(now_ms)) >= idle_ms_min:
                shown_ms = -1 if delivery.time_ms == RELEASED else idle_ms
                found.append(
                    report.array(format_id(entry_id), delivery.consumer_name, shown_ms, delivery.count)
                )
            yield
    return found


def _summarize_pending(keyspace: Keyspace, args: list[bytes]) -> Steps:
    report = _StreamReport(keyspace, args[1], must_exist=False)
    owners = []
    stream = report.stream
    group = find_group(report.stream, args[1], args[2])
    if not (ranks := stream.pending.tagged(group.tag)):
        return [0, None, None, NULL_ARRAY]
    for name, count in stream.pending_counts(group):
        keyspace.work += _COUNTING_WORK
        owners.append(report.array(name, b"%d" % count))
        yield
    low = stream.pending.at(ranks[0]).removeprefix(group.tag)
    high = stream.pending.at(ranks[-1]).removeprefix(group.tag)
    return [len(ranks), format_id(low), format_id(high), sorted(owners)]


def on_consumers(keyspace: Keyspace, args: list[bytes]) -> Steps:
    report = _StreamReport(keyspace, args[2])
    now_ms = keyspace.clock_ms
    found = []
    for consumer in report.stream.consumers(find_group(report.stream, args[2], args[3], NO_GROUP)):
        count = report.stream.pending_count(consumer)
        idle_ms = max(0, now_ms - consumer.seen_ms)
        inactive_ms = -1 if consumer.active_ms < 0 else max(0, now_ms - consumer.active_ms)
        found.append(report.map(name=consumer.name, pending=count, idle=idle_ms, inactive=inactive_ms))
        yield
    return found


def on_groups(keyspace: Keyspace, args: list[bytes]) -> Steps:
    report = _StreamReport(keyspace, args[2])
    found = []
    for group in report.stream.groups():
        consumers = report.stream.names.tagged(group.tag)
        count = report.stream.pending_count(group)
        found.append(
            report.map(name=group.name, consumers=len(consumers), pending=count, **report.progress(group))
        )
        yield
    return found


def on_stream(keyspace: Keyspace, args: list[bytes]) -> Steps:
    """XINFO STREAM: describe a stream. The radix-tree-* fields hold an estimated B+ tree page count."""
    report = _StreamReport(keyspace, args[2])
    replies = EntryReplies(keyspace)
    stream = report.stream
    counters = report.stream.counters
    pages_count = min(len(stream), stream.size_bytes() // PAGE_BYTES_MAX + 1)
    common = report.map(
        length=len(stream),
        radix_tree_keys=pages_count,
        radix_tree_nodes=pages_count + 1,
        last_generated_id=format_id(counters.last_id),
        max_deleted_entry_id=format_id(counters.deleted_id),
        entries_added=counters.added_count,
        recorded_first_entry_id=format_id(stream.first_id),
    )
    common |= yield from _describe_producers(keyspace, report)
    if len(args) == 3:
        first, last = [
            replies.of(stream.entries.at(rank)) if stream else None for rank in (0, len(stream) - 1)
        ]
        return common | report.map(
            groups=len(stream.names.tagged(GROUPS_TAG)), first_entry=first, last_entry=last
        )
    if args[3].lower() != b"full" or (len(args) > 4 and (len(args) != 6 or args[4].lower() != b"count")):
        check_count(args, 3)  # always raises: Redis uses this error for unknown options
    count = integer_of(args[5]) if args[5:] else _FULL_COUNT
    count = _FULL_COUNT if count < 0 else count or INT64_MAX
    entries = yield from replies.of_all(stream.entries.elements(range(len(stream))[:count]))
    groups = []
    for group in stream.groups():
        consumers = []
        for each in stream.consumers(group):
            pending = yield from _list_pending(report, group, each, count)
            consumers.append(
                report.map(name=each.name, seen_time=each.seen_ms, active_time=each.active_ms, **pending)
            )
        pending = yield from _list_pending(report, group, group, count)
        groups.append(report.map(name=group.name, **report.progress(group), **pending, consumers=consumers))
    return common | report.map(entries=entries, groups=groups)


def _describe_producers(keyspace: Keyspace, report: _StreamReport) -> Generator[None, None, dict[bytes, Any]]:
    counters = report.stream.counters
    usual = StreamCounters()
    has_usual_limits = (
        counters.message_duration_s == usual.message_duration_s
        and counters.messages_max == usual.messages_max
    )
    if has_usual_limits and not counters.messages_count:
        return {}
    producers = Producers(report.stream, keyspace.clock_ms)
    producers_count = 0
    for is_active in producers.are_active():
        producers_count += is_active
        keyspace.work += _COUNTING_WORK
        yield
    return report.map(
        idmp_duration=counters.message_duration_s,
        idmp_maxsize=counters.messages_max,
        pids_tracked=producers_count,
        iids_tracked=producers.messages_count(),
        iids_added=counters.messages_count,
        iids_duplicates=counters.duplicates_count,
    )


def _list_pending(
    report: _StreamReport, group: ConsumerGroup, owner: ConsumerGroup | Consumer, count: int
) -> Generator[None, None, dict[str, Any]]:
    stream = report.stream
    found = []
    for entry_id, delivery in islice(stream.deliveries_of(group, owner), count):
        names = [delivery.consumer_name] if owner is group else []
        found.append(report.array(format_id(entry_id), *names, max(0, delivery.time_ms), delivery.count))
        yield
    yield  # there may be many owners without pending entries
    fields: dict[str, Any] = {"pel_count": stream.pending_count(owner)}
    if owner is group and (released_count := stream.pending_count(group.unassigned)):
        fields["nacked_count"] = released_count
    return fields | {"pending": found}


def _read(name: str, arity: int, handler: ReadHandler, keys: KeySpec) -> CommandSpec:
    return read_command("stream", name, arity, handler, keys=keys)


_SECOND: Final = KeySpec(2, 2, 1, RO_ACCESS_KEY.flags)

COMMANDS: tuple[CommandSpec, ...] = (
    _read("xpending", -3, stepwise(on_xpending), RO_ACCESS_KEY),
    container(
        "xinfo",
        _read("xinfo|consumers", 4, stepwise(on_consumers), _SECOND),
        _read("xinfo|groups", 3, stepwise(on_groups), _SECOND),
        _read("xinfo|stream", -3, stepwise(on_stream), _SECOND),
        categories="stream",
    ),
)
