"""Frees disk space: drops log entries whose effects are durable in the state, and compacts the state.

A tail of the log is kept for followers that lag a little. It is measured in bytes: the size of the log is
noted at each flush of the state, so no entry has to be read. The tail grows while a follower that is
receiving entries needs it. A snapshot would fail the writes of that follower's clients.

A follower that is being sent a snapshot needs all entries written since the snapshot was made, or it would
need another one. The log is kept for it up to `Disks.kept_log_bytes_max`, which can shrink as the disk fills
up. The entries are dropped within a second after the log exceeds that limit or the follower has caught up.

The log is also kept for `raftkv backup` (`LogHolds`), but only up to half of that limit. So a slow archive
loses its entries before it can cost a follower another snapshot.

While the disk is short of space, no later writes would cause the flushes and compactions that free it. So
once a second the state is flushed and compacted if it has changed, and the log is dropped with its tail.
RocksDB starts no compactions meanwhile, because it would not check if there is room for them.
While the group refuses writes, a node with enough space compacts its state too, but keeps the tail of its
log. Equal disks fill up together, so it would be the next one to be short.

Scans visit each deleted row until a compaction has dropped it, and only writes make RocksDB compact. So a
node also flushes and compacts its state in two more cases, each of which bounds the cost:

* Scans have spent as long on deleted rows as the compaction will take.
* The node is quiet, has many deleted rows for its size, and has stored several times as much as its last
  compaction wrote. Without the last condition, a slow job queue would rewrite the state every few seconds.

Invariant: only entries that are durable in the state are dropped.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from raftkv.engine.config.settings import RuntimeSettings
from raftkv.engine.group.clock import Clock
from raftkv.engine.group.log_holds import LogHolds
from raftkv.engine.group.ticker import Interval
from raftkv.engine.storage.log.protocols import AnyGroupLog
from raftkv.engine.storage.space import Disks
from raftkv.engine.storage.threads import Loop

log = logging.getLogger(__name__)

_LOG_WARNING_BYTES = 4 << 30
#: A node is quiet if it has stored fewer bytes in the last second.
_QUIET_BYTES: Final = 256 << 10
#: A quiet node compacts again once it has stored so many times the size of the last compaction's result.
_STORED_PER_REWRITTEN: Final = 8
#: About how long a flush and a compaction take: at least, and for each byte of the state.
_COMPACTION_NS_MIN: Final = 50_000_000
_COMPACTION_NS_PER_BYTE: Final = 4


class Compactor:
    """Compacts one group's log and state."""

    def __init__(
        self,
        group_log: AnyGroupLog,
        settings: RuntimeSettings,
        *,
        disks: Disks,
        needed_index: Callable[[], int | None],
        replicated_index: Callable[[], int],
        is_receiving: Callable[[], bool],
        is_group_short: Callable[[], bool],
        request_flush: Callable[[], object],
        clock: Clock,
        loop: Loop,
    ) -> None:
        """Drop the entries that earlier runs of this node left in the log, except for a tail."""
        self._settings = settings
        self._log = group_log
        self._disks = disks
        self.holds = LogHolds(clock)
        #: Followers that were sent a snapshot need the entries after this index. None if there are none.
        self._needed_index = needed_index
        #: See `RaftCore.replicated_index`.
        self._replicated_index = replicated_index
        #: True while a snapshot arrives. It needs the free space, and will replace the state.
        self._is_receiving = is_receiving
        self._is_group_short = is_group_short
        self._request_flush = request_flush
        self._reclaimer = loop.start_worker("reclaim")
        self._state_compactor = loop.start_worker("compact")
        self._was_short = self._is_compacting = False
        self._second = Interval(clock, 1)
        self._ten_seconds = Interval(clock, 10)
        self._warned_bytes = 0
        #: The bytes that were stored until the last second, and the size of the tables at their last check.
        self._written_bytes = self._checked_bytes = 0
        #: A quiet node does not compact until it has stored so many bytes in all.
        self._rewrite_at_bytes = 0
        #: Time that scans have spent on deleted rows since the last compaction.
        self._skipping_ns = 0
        #: The entry that must be flushed before the state is compacted for the sake of scans. 0 if none.
        self._awaited_index = 0
        #: The last entry that arrived during disk pressure, and the last one that a compaction has covered.
        self._pressure_index = self._compacted_index = 0
        # The sizes of single entries aren't known without reading them, so assume that all are equal.
        count = group_log.last_index + 1 - group_log.first_index
        tail_bytes = settings.config.log_tail_bytes
        #: Entries up to this index are needed only by followers that are being sent a snapshot.
        self._unneeded_index = group_log.last_index - count * tail_bytes // max(
            disks.log_store.size_bytes(), tail_bytes
        )
        #: (last index, bytes written until then) at the start and at each flush since, oldest first.
        self._marks = deque([(group_log.last_index, group_log.appended_bytes)])
        self._drop_to(self._droppable_index(self._unneeded_index))

    def on_flushed(self) -> None:
        """Drop entries that are no longer needed, after a flush has made more of the state durable."""
        log_bytes = self._log.appended_bytes
        while self._marks and log_bytes - self._marks[0][1] >= self._settings.config.log_tail_bytes:
            if self._marks[0][0] > self._replicated_index() and self._may_hold():
                break
            self._unneeded_index = self._marks.popleft()[0]
        if not self._marks or self._marks[-1][1] != log_bytes:
            self._marks.append((self._log.last_index, log_bytes))
        self._maybe_give_up_tail()
        self._drop_to(self._droppable_index(self._unneeded_index))

    def on_tick(self) -> None:
        """Once a second, drop entries that followers no longer need, or that exceed the limit."""
        is_short = self._disks.space.is_short
        if is_short is not self._was_short:
            self._was_short = is_short
            self._disks.kv_store.allow_compactions(not is_short)
            self._request_flush()
        if not self._second.maybe_advance():
            return
        if self._ten_seconds.maybe_advance():
            self._maybe_warn()
        self._maybe_give_up_tail()
        index = min(self._unneeded_index, self._disks.kv_store.durable_index)
        # Not in small steps while a follower catches up, because freeing the space takes work.
        if index >= self._log.first_index and index == self._droppable_index(index):
            self._drop_to(index)
        self._reclaimer.submit(self._disks.log_store.sync_mark)
        # Also retries what failed earlier for lack of space.
        self._reclaimer.submit(partial(self._disks.log_store.reclaim, is_short))
        if is_short or self._is_group_short():
            self._pressure_index = self._log.last_index
        if is_short or self._compacted_index < self._pressure_index:
            # Shrink the state: flush it, and compact it to free the space of deleted rows.
            if not self._disks.kv_store.is_flushed:
                self._request_flush()
            if not (self._is_compacting or self._is_receiving()):
                self._compact_state()
        else:
            self._drop_tombstones()
        self._written_bytes = self._disks.kv_store.written_bytes

    def _drop_tombstones(self) -> None:
        """Take the next step to remove many deleted rows: first a flush, then a compaction."""
        store = self._disks.kv_store
        self._skipping_ns += store.take_skipping_ns()
        # A snapshot that is being sent keeps the old tables on the disk.
        if self._is_compacting or self._is_receiving() or self._needed_index() is not None:
            return
        table_bytes = store.table_bytes()
        cost_ns = _COMPACTION_NS_MIN + _COMPACTION_NS_PER_BYTE * (table_bytes + store.unflushed_bytes())
        is_quiet = store.written_bytes - self._written_bytes < _QUIET_BYTES
        may_rewrite = is_quiet and store.written_bytes >= self._rewrite_at_bytes
        if self._awaited_index:
            if store.durable_index >= self._awaited_index:
                self._compact_state()
        elif self._skipping_ns > cost_ns:
            self._awaited_index = store.applied.index
            self._request_flush()
        elif (is_quiet and store.has_unflushed_range) or (may_rewrite and store.is_worth_flushing()):
            self._request_flush()
        elif may_rewrite and table_bytes != self._checked_bytes:
            self._checked_bytes = table_bytes
            if store.is_worth_compacting():
                self._compact_state()

    def _compact_state(self) -> None:
        self._is_compacting = True
        self._compacted_index = self._disks.kv_store.durable_index
        self._state_compactor.submit(self._disks.compact_state, self._on_compacted)

    def _maybe_give_up_tail(self) -> None:
        if self._disks.space.is_short:
            self._unneeded_index = self._log.last_index

    def _on_compacted(self, _result: None) -> None:
        store = self._disks.kv_store
        self._is_compacting = False
        self._rewrite_at_bytes = store.written_bytes + _STORED_PER_REWRITTEN * store.table_bytes()
        self._skipping_ns = self._awaited_index = 0

    @property
    def first_index(self) -> int:
        """The oldest entry in the log."""
        return self._log.first_index

    def drop_all(self, keep_count: int = 0) -> int:
        """Drop all entries that may be dropped, except the last `keep_count`. Return the first index left."""
        self._drop_to(self._droppable_index(self._log.last_index - keep_count))
        return self._log.first_index

    def _maybe_warn(self) -> None:
        """Warn when the log is very large, and again each time its size has doubled."""
        log_bytes = self._disks.log_store.size_bytes()
        if log_bytes >= max(_LOG_WARNING_BYTES, 2 * self._warned_bytes):
            self._warned_bytes = log_bytes
            log.warning(
                "the Raft log has grown to %d MB; check the free disk space and the followers",
                log_bytes >> 20,
            )

    def _droppable_index(self, index: int) -> int:
        """Return the last index that may be dropped, at most `index`."""
        index = min(index, self._disks.kv_store.durable_index, self._log.last_index)
        held = self.holds.first_held(self._log.first_index)
        if held is not None and self._may_hold():
            index = min(index, held - 1)
        needed_index = self._needed_index()
        # If the follower needs entries that are already dropped, it needs another snapshot anyway.
        if needed_index is None or not self._log.first_index <= needed_index + 1 <= index:
            return index
        log_bytes = self._disks.log_store.size_bytes()
        log_bytes_max = self._disks.kept_log_bytes_max()
        if log_bytes <= log_bytes_max:
            return needed_index
        log.info(
            "dropping log that a follower needs after its snapshot: %d MB exceed the limit of %d MB",
            log_bytes >> 20,
            log_bytes_max >> 20,
        )
        return index

    def _may_hold(self) -> bool:
        """True if the log is short enough to keep entries for an archive, or for a follower that lags."""
        return 2 * self._disks.log_store.size_bytes() <= self._disks.kept_log_bytes_max()

    def _drop_to(self, index: int) -> None:
        if index >= self._log.first_index and not self._disks.kv_store.damage:
            log.debug("dropping the log up to index %d", index)
            self._disks.data_dir.save_members(self._disks.kv_store.applied)
            self._log.compact(index)
