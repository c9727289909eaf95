"""The replicated state machine of the Redis server.

    leader       `begin_entry`, `execute`, `end_entry`    run commands on the newest state
    every node   `apply`, `store`                         store the changes of committed entries
    every node   `read`                                   runs reads on the stored state

Applying runs no handler. So no command can stop a follower or a restart, and all replicas that have applied
the same entries hold the same bytes.

Invariants:
* Nothing that was computed on the newest state leaves the node before its own entry is stored: no reply,
  error, event, message or change of rights.
* The newest state belongs to one term, with everything that is derived from it. If the scan position of
  expiry outlived it, keys that a lost entry had removed would never expire.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Generator, Iterable
from contextlib import suppress
from itertools import chain
from operator import itemgetter
from random import Random
from typing import Any, Final

from raftkv.engine.group.batch import FULL_ENTRY_BYTES, Answer, Changes, Payload, SubBatch, memory_of
from raftkv.engine.storage.digest import PendingDigest, digest_in_steps
from raftkv.engine.storage.overlay import Layer, LimitExceeded, Overlay, WriteBatch
from raftkv.engine.storage.row_store import (
    CLUSTER_VERSION_ROW,
    AppliedState,
    RowReader,
    RowStore,
    RowStoreFailure,
)
from raftkv.engine.version import decode_cluster_version
from raftkv.raft.types import EntryId
from raftkv.server.core.acl.users import USER_WRITES, Users
from raftkv.server.core.checks import shard_refusal
from raftkv.server.core.command_table import (
    LOCAL,
    READ,
    CommandSpec,
    CommandTable,
    KeySpec,
    Sliced,
    keys_of,
)
from raftkv.server.core.commands.data.keys import read_database
from raftkv.server.core.config.runtime import ServerSettings
from raftkv.server.core.executor.answers import pack_replies, unpack_replies
from raftkv.server.core.executor.calls import error_of
from raftkv.server.core.executor.cluster_settings import load_events, load_settings, setting_writes
from raftkv.server.core.executor.eviction import Eviction
from raftkv.server.core.executor.interfaces import NO_HOOKS, NO_SCRIPTING, NodeHooks, Scripting
from raftkv.server.core.executor.runner import Runner, error_at_limit
from raftkv.server.core.executor.transactions import EXEC, Transaction
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.cache import RecordCache
from raftkv.server.core.keyspace.errors import ReadsDueKey, WrongType
from raftkv.server.core.keyspace.events import messages_of
from raftkv.server.core.keyspace.keyspace import UNLIMITED, UNSHARDED, Keyspace, Lookups, ShardStorage
from raftkv.server.core.keyspace.ownership import SlotRanges, decode_ranges, minus, union
from raftkv.server.core.keyspace.watch import KeyListeners, MovedSlots
from raftkv.server.core.resp.replies import CommandError, Error, Reply
from raftkv.server.core.session.session import Session, split_context
from raftkv.server.core.stats import CallCounts
from raftkv.server.core.types.collections import Hash

log = logging.getLogger(__name__)

#: The row of a submitted transaction. Its handler is never called: see `Runner._run_transaction`.
_EXEC: Final = CommandSpec(
    name=EXEC, arity=3, flags=frozenset({"write"}), keys=KeySpec(2, 2, 1), handler=lambda *_: None
)


class Executor:
    """The state machine of one Raft group. `StateMachine` documents the methods that the group calls."""

    #: The keys with their values. The users must stay, because a node checks logins without the leader.
    droppable_rows = (layout.DATA_FIRST, layout.DB_MAP_FIRST)

    def __init__(
        self,
        store: RowStore,
        commands: CommandTable,
        settings: ServerSettings,
        *,
        random: Random,
        timer_ns: Callable[[], int] = int,
        hooks: NodeHooks = NO_HOOKS,
        scripting: Scripting = NO_SCRIPTING,
        reader: RowReader | None = None,
        shard_storage: ShardStorage = UNSHARDED,
        internal_writes: Iterable[CommandSpec] = (),
    ) -> None:
        """Continue from the state in the store. With the default `timer_ns`, no time passes.

        Commands and splices read the stored rows through `reader`. By default, that is the store itself.
        `internal_writes` are the commands that features submit, and that clients can't send.
        """
        self._store = store
        self._reader = reader or store
        self._settings = settings
        self._shard_storage = shard_storage
        self._random = random
        self._timer_ns = timer_ns
        #: The commands that nodes submit: those of clients, and internal ones.
        self.commands = CommandTable(
            [*commands, _EXEC, *internal_writes, *setting_writes(settings), *USER_WRITES]
        )
        self.users = Users()
        self.counts = CallCounts()
        self._scripting = scripting
        self.listeners = KeyListeners(settings.config.watched_bytes_max)
        self.lookups = Lookups()
        #: Number of changed keys since this node started. A key counts once per write to the store.
        self.changes_count = 0
        self.expired_count = 0
        self.evicted_count = 0
        self.expired_fields_count = 0
        self.on_events = hooks.on_events
        self.on_publication = hooks.on_publication
        self._on_table_stored = hooks.on_table_stored
        self._open()
        settings.watchers.append(self._on_settings_changed)

    def _open(self) -> None:
        store = self._store
        self.applied = store.applied
        self.cluster_version = decode_cluster_version(store.get(CLUSTER_VERSION_ROW))
        self._cache = RecordCache(int(self._settings.config.cache_bytes_max))
        self._overlay = Overlay(store, self._reader)
        #: The stored state.
        self.keyspace = self._make_keyspace(WriteBatch(self._reader), self._overlay.covers)
        #: The newest state. None unless this node has made entries since it applied one of another term.
        self._newest: Keyspace | None = None
        #: It belongs to the last newest state.
        self._eviction = Eviction(self.keyspace, self._settings)
        self._shard_storage.load(self.keyspace)
        self._runner: Runner | None = None
        #: The entries that are applied and not stored yet.
        self._unstored: list[tuple[Layer, Changes]] = []
        #: True if one of them was not made on this node's newest state. Storing it drops its cached records.
        self._is_cache_stale = False
        self.digest_to_compare: PendingDigest | None = None
        self.users.load_all(self.keyspace)
        load_settings(self._settings, self.keyspace)

    def _on_settings_changed(self, _config: object) -> None:
        if self._newest is not None:
            load_events(self._settings, self._newest)

    def _make_keyspace(self, pending: WriteBatch, is_outdated: Callable[[bytes], bool] | None) -> Keyspace:
        applied = self._store.applied
        keyspace = Keyspace(
            pending,
            self._cache,
            index=applied.index,
            lookups=self.lookups,
            random=self._random,
            timer_ns=self._timer_ns,
            is_outdated=is_outdated,
            shard_storage=self._shard_storage,
            reply_bytes_max=int(self._settings.config.reply_bytes_max),
        )
        keyspace.advance(applied.index, applied.log_time_ms)
        return keyspace

    def reload(self) -> None:
        self._open()
        self.listeners.notify_all()
        self._on_table_stored()

    @property
    def log_time_ms(self) -> int:
        """The log time in milliseconds of the Unix epoch. It falls only at a reset; see `LogClock`."""
        return self.applied.log_time_ms

    @property
    def is_observed(self) -> bool:
        listeners = self.listeners
        return bool(listeners.by_key or listeners.of_all_keys or self._settings.config.notify_keyspace_events)

    @property
    def has_passwords(self) -> bool:
        return any(user.digests for user in self.users.by_name.values())

    @property
    def is_out_of_memory(self) -> bool:
        """True if this leader's stored and newest state exceed `maxmemory`, and no key can be evicted."""
        limit_bytes = self._eviction.limit_bytes
        if self._newest is None or self._newest.sizes.total_bytes <= limit_bytes:
            return False
        return not self._may_evict and self._data_bytes > limit_bytes

    def has_room_for(self, size_bytes: int) -> bool:
        """True if this leader can add so much data within `maxmemory`, if need be by evicting keys."""
        newest = self._open_newest()
        limit_bytes = self._eviction.limit_bytes
        is_stuck = newest.sizes.total_bytes > limit_bytes and not self._eviction.has_work
        kept_bytes = 0 if self._may_evict and not is_stuck else self._data_bytes
        return kept_bytes + size_bytes <= limit_bytes

    @property
    def _may_evict(self) -> bool:
        policy = self._settings.config.maxmemory_policy
        counts = self.keyspace.counts_by_db().values()
        return any(count.expiring for count in counts) if "volatile" in policy else "allkeys" in policy

    @property
    def _data_bytes(self) -> int:
        return sum(count.size_bytes for count in self.keyspace.counts_by_db().values())

    def stored_bytes(self) -> int:
        return self._store.written_bytes

    def is_write_stopped(self) -> bool:
        return self._store.is_write_stopped()

    # -- making entries ---------------------------------------------------------------------

    def _open_newest(self) -> Keyspace:
        if self._newest is None:
            self._newest = self._make_keyspace(self._overlay.pending, None)
            self._eviction = Eviction(self._newest, self._settings)
            load_events(self._settings, self._newest)
        return self._newest

    def begin_entry(self, index: int, time_ms: int, *, may_add: bool) -> None:
        keyspace = self._open_newest()
        keyspace.advance(index, time_ms)
        keyspace.history.begin_entry()
        self._eviction.refresh()
        self._runner = Runner(
            keyspace,
            self.commands,
            self._scripting,
            self.users,
            self.counts,
            self._settings.config,
            may_add=may_add,
        )

    @property
    def is_entry_full(self) -> bool:
        return self._runner is None or self._runner.is_full

    def execute(self, sub_batch: SubBatch, answer: Answer) -> None:
        assert self._runner is not None, "no entry has begun"
        replies = self._runner.run(sub_batch, self._eviction)
        if answer.origin is not None:
            replies = pack_replies(replies, split_context(sub_batch.context)[2])
        answer.replies += replies
        answer.side_effects += self._runner.publications

    def has_due(self, time_ms: int) -> bool:
        keyspace = self._open_newest()
        return (
            self._eviction.has_work
            or keyspace.lazy_free.has_any()
            or self._shard_storage.find_abandoned_rows(keyspace)
            or bool(keyspace.due_keys(time_ms, 1) or keyspace.due_hashes(time_ms, 1))
        )

    def remove_due(self, count_max: int) -> None:
        """Remove up to `count_max` expired keys, and about as many expired fields and unused rows."""
        keyspace = self._open_newest()
        keyspace.is_writing = True
        keyspace.enter(UNLIMITED)
        if keyspace.events:
            keyspace.events.begin_command()
        for db, keys in keyspace.due_keys(keyspace.now_ms, count_max).items():
            keyspace.db = db
            for key in keys:
                keyspace.find(key)
                if keyspace.rows.size_bytes >= FULL_ENTRY_BYTES:
                    return
        _remove_due_fields(keyspace, count_max)
        self._eviction.catch_up(count_max)
        keyspace.lazy_free.clear(count_max)
        self._shard_storage.purge(keyspace, count_max)

    def end_entry(self, entry_id: EntryId, *, has_backlog: bool = False) -> tuple[Changes, int]:
        if not has_backlog:
            self._scripting.on_queue_empty()
        keyspace = self._open_newest()
        keyspace.save_sizes()
        history = keyspace.history
        size_bytes = self._overlay.pending.size_bytes
        self._runner = None
        changes = Changes(
            *self._overlay.seal(entry_id.term, entry_id.index),
            events=list(history.events),
            set_and_removed=list(history.set_and_removed),
            expired_count=history.expired_count,
            expired_parts_count=history.expired_fields_count,
            evicted_count=history.evicted_count,
            has_cleared=history.has_flush,
        )
        return changes, size_bytes

    # -- applying entries -------------------------------------------------------------------

    def apply(self, entry_id: EntryId, payload: Payload) -> None:
        changes = payload.changes
        layer = self._overlay.layer_of(entry_id.term, entry_id.index)
        if layer is None:
            self._drop_newest()
            layer = self._overlay.layer_from(changes.ranges, changes.puts, changes.splices)
        self._advance(entry_id, payload.time_ms, self.applied.membership)
        self._overlay.unstored.add(layer.puts, layer.ranges)
        self._unstored.append((layer, changes))

    def replies_in(self, answer: Answer) -> list[Any]:
        return answer.replies if answer.origin is None else unpack_replies(answer.replies)

    def apply_empty(self, entry_id: EntryId) -> None:
        """Apply an entry without commands, and set `digest_to_compare`."""
        self._advance(entry_id, self.log_time_ms, self.applied.membership)
        self.digest_to_compare = _digest_of(self._overlay.unstored, entry_id.index)

    def apply_membership(self, entry_id: EntryId, membership: bytes) -> None:
        self._advance(entry_id, self.log_time_ms, membership)

    def apply_cluster_version(self, entry_id: EntryId, payload: bytes) -> None:
        """Apply a CLUSTER_VERSION entry. A version below the current one has no effect."""
        self._advance(entry_id, self.log_time_ms, self.applied.membership)
        if (cluster_version := decode_cluster_version(payload)) > self.cluster_version:
            self._overlay.unstored.add({CLUSTER_VERSION_ROW: payload}, ())
            self.cluster_version = cluster_version

    def _advance(self, entry_id: EntryId, time_ms: int, membership: bytes) -> None:
        before = self.applied
        assert entry_id.index == before.index + 1, f"entry {entry_id.index} applied after {before.index}"
        if entry_id.term != before.term:
            self._drop_newest()
        self.applied = AppliedState(entry_id.index, entry_id.term, time_ms, membership)

    def _drop_newest(self) -> None:
        """Forget the newest state, because the next entry is of another leader or term."""
        self._is_cache_stale = True
        if self._newest is not None:
            self._newest = None
            if self._overlay.discard(self.applied.index):
                self._cache.clear()

    def store(self) -> int:
        keyspace = self.keyspace
        before_ms = self._store.applied.log_time_ms
        stored = self._overlay.write(self.applied)
        entries = self._unstored
        self._unstored = []
        keyspace.advance(self.applied.index, self.applied.log_time_ms)
        if self._is_cache_stale:  # the leader has kept the cache up to date while it made its own entries
            self._is_cache_stale = False
            if stored.ranges:
                self._cache.clear()
            self._cache.drop_rows(stored.puts)
        self._cache.free_some()
        tables = bytes(map(itemgetter(0), stored.puts))  # no loop in Python, since each SET pays for this
        if layout.DB_MAP in tables:
            keyspace.reload_database_map()
        if layout.USERS in tables:  # before the listeners, so that clients who lose rights hear nothing
            self.users.load(keyspace, stored.puts)
            if layout.CONFIG_VERSION_ROW in stored.puts:
                load_settings(self._settings, keyspace, stored.puts)
            keyspace.reload_import()
        if layout.SLOT_TABLE_ROW in stored.puts or (
            keyspace.ownership and layout.CONFIG_VERSION_ROW in stored.puts
        ):
            self._load_slot_table(entries, stored)
        flushes_count = sum(first[0] == layout.KEYS for first, _ in stored.ranges)
        self.changes_count += tables.count(layout.KEYS) + (layout.DB_MAP in tables) + flushes_count
        self._notify(entries, stored, before_ms)
        return len(stored.ranges)

    def _load_slot_table(self, entries: list[tuple[Layer, Changes]], stored: Layer) -> None:
        ownership = self.keyspace.ownership
        has_stopped_or_resumed = self._shard_storage.load(self.keyspace)
        self.keyspace.reload_slots()
        if has_stopped_or_resumed:
            self.listeners.notify_all()
        elif ownership and ownership.is_serving and (slots := _moved_slots(ownership.ranges, entries)):
            self.listeners.notify_moved(MovedSlots(slots, self.keyspace, stored))
        self._on_table_stored()

    def _notify(self, entries: list[tuple[Layer, Changes]], stored: Layer, before_ms: int) -> None:
        """Tell watching, blocked, tracking and subscribed clients about entries that were just stored."""
        keyspace = self.keyspace
        listeners = self.listeners
        for layer, changes in entries:
            self.expired_count += changes.expired_count
            self.evicted_count += changes.evicted_count
            self.expired_fields_count += changes.expired_parts_count
            if listeners.by_key:
                listeners.notify(keyspace, layer, changes.set_and_removed)
        if listeners.of_all_keys and any(changes.has_cleared for _, changes in entries):
            listeners.of_all_keys(None, False)
        elif listeners.of_all_keys:
            listeners.of_all_keys(*listeners.changed_keys(keyspace, stored, before_ms))
        for _, changes in entries:
            if changes.events:
                self.on_events([message for event in changes.events for message in messages_of(event)])

    # -- reads ------------------------------------------------------------------------------

    def begin_read(self, db: int, clock_ms: int = 0) -> Keyspace:
        """Return the stored state, prepared for reads."""
        keyspace = self.keyspace
        if keyspace.db != db:
            keyspace.db = db
        keyspace.clock_ms = clock_ms if clock_ms > keyspace.now_ms else keyspace.now_ms
        return keyspace

    def read_refusal(
        self, requests: Iterable[tuple[CommandSpec, list[bytes]]], session: Session
    ) -> Error | None:
        """Return the error if this shard must not run these requests on its stored state, else None."""
        if (ownership := self.keyspace.ownership) is None:
            return None
        db = session.db
        for spec, args in requests:
            if "selects_db" in spec.traits:  # in a transaction
                with suppress(CommandError):
                    db = read_database(args[1], is_standalone=session.is_standalone)
            elif (spec.route is not LOCAL or "watches" in spec.traits) and (
                error := shard_refusal(
                    ownership, spec, args, db=db, is_standalone=session.uses_standalone_rules
                )
            ):
                return error
        return None

    def read(
        self, spec: CommandSpec, args: list[bytes], *, db: int, clock_ms: int, touches: bool = True
    ) -> Reply | Sliced:
        """Run a READ request on the stored state. Raises ReadsDueKey if a key is due only by `clock_ms`.

        Without `touches`, only TOUCH counts as a use of its keys (redis CLIENT NO-TOUCH).
        """
        assert spec.route is READ, f"{spec.name!r} is not a read"
        keyspace = self.begin_read(db, clock_ms)
        if not touches and spec.name != b"touch":
            with keyspace.db_cache.untouched(keys_of(spec, args)):
                return self.read(spec, args, db=db, clock_ms=clock_ms)
        try:
            reply = spec.handler(keyspace, args)
        except Exception as failure:  # noqa: BLE001 - `error_of` raises what must not be answered
            reply = error_of(failure, args)
        if type(reply) is Sliced:
            reply.hold(memory_of(args))
        self.lookups.count += 1 if spec.has_one_key else len(keys_of(spec, args))
        return reply  # type: ignore[return-value]  # reads never return an Awaited

    def read_again(
        self, spec: CommandSpec, args: list[bytes], *, db: int, clock_ms: int, touches: bool
    ) -> Reply | Sliced:
        """Repeat a `read` that turned out to be long, with the shortest possible first step."""
        lookups_count = self.lookups.count
        missed_count = self.lookups.missed_count
        self.keyspace.pauses_early = True
        try:
            return self.read(spec, args, db=db, clock_ms=clock_ms, touches=touches)
        finally:
            self.keyspace.pauses_early = False
            self.lookups.count = lookups_count
            self.lookups.missed_count = missed_count

    def read_keys(
        self, spec: CommandSpec, keys: list[bytes], *, db: int, clock_ms: int
    ) -> list[Reply] | None:
        """Run a READ command's bulk handler on keys. None if they must be read one by one, with `read`."""
        assert spec.bulk_handler is not None, f"{spec.name!r} has no bulk handler"
        if (ownership := self.keyspace.ownership) is not None and not ownership.serves(db, keys):
            return None
        try:
            replies = spec.bulk_handler(self.begin_read(db, clock_ms), keys)
        except (CommandError, ReadsDueKey, WrongType):
            return None
        except (MemoryError, RowStoreFailure):
            raise
        except Exception:  # a bug; the requests run one by one, and those that fail get an error
            log.exception("the bulk handler of %r failed", spec.name)
            return None
        self.lookups.count += len(replies or ())
        return replies

    def read_with(self, read: Callable[[Keyspace], Reply], *, db: int, clock_ms: int) -> Reply:
        """Like `read`, for a function instead of a request.

        The function may call `read_transaction` and `read_script`.
        """
        keyspace = self.begin_read(db, clock_ms)
        try:
            return read(keyspace)
        except LimitExceeded as exceeded:
            return error_at_limit(exceeded)
        except Exception as failure:  # noqa: BLE001 - `error_of` raises what must not be answered
            return error_of(failure, [])
        finally:
            keyspace.enter(UNLIMITED)
            keyspace.rows.size_bytes = 0
            keyspace.rows.size_bytes_max = sys.maxsize

    def read_transaction(self, transaction: Transaction) -> Reply:
        """Within `read_with`, run a transaction of READ commands."""
        return self._make_reader().read_transaction(transaction)

    def read_script(self, session: Session, spec: CommandSpec, args: list[bytes]) -> Reply:
        """Within `read_with`, run a command such as EVAL_RO. Return [reply], or None if it needs an entry."""
        return self._make_reader().read_script(session, spec, args)

    def _make_reader(self) -> Runner:
        self.keyspace.rows.size_bytes_max = self._settings.config.command_bytes_max  # until `read_with` ends
        return Runner(
            self.keyspace,
            self.commands,
            self._scripting,
            self.users,
            self.counts,
            self._settings.config,
            may_add=True,
        )

    def digest(self) -> Sliced:
        """Return a read of [hex digest of all stored rows, their index]."""
        return Sliced(_reply_with(_digest_of(self.keyspace.rows, self.keyspace.index)))


def _remove_due_fields(keyspace: Keyspace, count: int) -> None:
    """Remove about `count` due fields. A small hash counts as one, and so does a hash that is deleted."""
    for db, keys in keyspace.due_hashes(keyspace.now_ms, count).items():
        keyspace.db = db
        for key in keys:
            count -= Hash(keyspace, key).remove_due(count)
            if count <= 0 or keyspace.rows.size_bytes >= FULL_ENTRY_BYTES:
                return


def _digest_of(layer: Layer, index: int) -> PendingDigest:
    beside = [
        (key, row) for key in (CLUSTER_VERSION_ROW, layout.VERSION_OFFSET_ROW) if (row := layer.get(key))
    ]
    rows = chain(beside, layer.scan(layout.DATA_FIRST, layout.DATA_END))
    return PendingDigest(index, digest_in_steps(rows))


def _reply_with(digest: PendingDigest) -> Generator[None, None, Reply]:
    return [(yield from digest.steps), digest.index]


def _moved_slots(served: SlotRanges, entries: list[tuple[Layer, Changes]]) -> SlotRanges:
    """Return the slots that entries take from `served` or add to it, even if a later one undoes that."""
    moved: SlotRanges = ()
    for layer, _ in entries:
        if row := layer.puts.get(layout.OWNED_SLOTS_ROW):
            owned = decode_ranges(row)
            moved = union(moved, minus(served, owned), minus(owned, served))
    return moved
