"""Drives a slot move at the leader of the source shard.

The mover sends the rows in batches, the pieces, and decides when to stop serving the slots or to cancel. It
keeps nothing that a new leader would need: a new leader finds the move in the slot table, and learns from the
target how far the copy has come. The decisions here only affect speed and availability, because
`state.handover` is safe with any of them.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.engine.group.group import Group
from raftkv.engine.storage.space import DiskPressure
from raftkv.engine.transport.handshake import Address
from raftkv.server.core.config.runtime import ServerSettings
from raftkv.server.core.executor.executor import Executor
from raftkv.server.core.resp.replies import Error, Reply
from raftkv.server.sharding.messages import Answer, Links, RequestFailed, RequestRefused, Taken, Transfer
from raftkv.server.sharding.state.chunks import LOG_BYTES, SCANNED, Chunk, is_complete, is_full, make_chunk
from raftkv.server.sharding.state.map import ShardReport, SlotMap
from raftkv.server.sharding.state.migration import Cancel, Finish, Relayed, Release
from raftkv.server.sharding.state.storage import StoredShard
from raftkv.server.sharding.state.table import CopyPosition, Move, Outgoing, slots_text
from raftkv.server.sharding.writer import StepWriter

log = logging.getLogger(__name__)

#: Once all rows are copied, the source sends this many full pieces of later changes. Then it stops serving
#: the slots, even if more changes remain.
_CATCH_UP_CHUNKS_MAX: Final = 10
#: While the source still serves the slots, it cancels a move whose copy restarts more often than this, or
#: whose target accepts nothing for `_SILENCE_NS_MAX`.
_RESTARTS_MAX: Final = 3
_SILENCE_NS_MAX: Final = 15_000_000_000
#: A move is cancelled if the clocks of its two shards differ by more than this.
_CLOCK_ERROR_MS_MAX: Final = 2000
#: At the end of a move, the source raises its log time to the target's, unless that is further ahead than
#: this. A target with a wrong clock must not make all keys of the source expire.
_RAISE_MS_MAX: Final = 10_000
#: The longest pause between two pieces. The pause grows with the time that the last piece took, but that time
#: may be due to an election at the target rather than to load.
_PAUSE_NS_MAX: Final = 2_000_000_000
_RETRY_NS: Final = 50_000_000
#: Time for the target to commit a piece, plus a millisecond for every `_BYTES_PER_MS` bytes.
_ANSWER_MS: Final = 3000
_BYTES_PER_MS: Final = 1000


@dataclass(slots=True)
class MoveProgress:
    """The progress of an outgoing slot move, as the source's leader tracks it in memory."""

    move: Move
    #: When the target last answered with a receipt, by `DeadlineClock`.
    heard_ns: int
    #: `Group.logged_bytes` when the last piece was made.
    logged_bytes: int
    position: CopyPosition | None = None
    rows_count: int = 0
    #: Why the last piece was not taken. "" if it was.
    blocker: str = ""
    restarts_count: int = 0
    catch_up_count: int = 0
    #: Failed requests since the target's last receipt. The count selects which of its nodes is tried next.
    failures_count: int = 0
    #: The node that has answered last. It is probably still the leader.
    address: Address | None = None
    #: Nothing is sent before this time, unless the log grows fast: compaction might then remove entries whose
    #: changes the target still needs.
    resume_ns: int = 0


@dataclass(frozen=True, slots=True)
class _Sent:
    """A batch of rows that a slot move has sent, with its destination and the move's state at that time."""

    chunk: Chunk
    outgoing: Outgoing
    address: Address
    target_cluster_id: bytes
    #: True if no row and no change remains to be sent after this piece.
    is_complete: bool
    #: True if the log has applied entries that this piece does not cover.
    is_behind: bool
    began_ns: int
    began_ms: int


class Mover:
    def __init__(
        self,
        settings: ServerSettings,
        group: Group,
        executor: Executor,
        shard: StoredShard,
        slot_map: SlotMap,
        links: Links,
        *,
        writer: StepWriter,
    ) -> None:
        self._settings = settings
        self._group = group
        self._executor = executor
        self._shard = shard
        self._map = slot_map
        self._links = links
        self._writer = writer
        #: The state of the outgoing move. None unless this node leads a shard that has one.
        self.progress: MoveProgress | None = None
        #: Rows that targets have taken from this node since it started.
        self.sent_rows_count = 0
        #: True while a piece or a step is under way, even one of an earlier move.
        self._is_waiting = False

    def advance(self) -> None:
        """If this node leads a shard that is moving slots away, send the next batch of rows when due."""
        group = self._group
        table = self._map.own_table
        may_send = group.is_serving and group.applier.is_state_readable
        if table is None or table.outgoing is None or table.is_removed or not may_send:
            self.progress = None
            return
        outgoing = table.outgoing
        if self.progress is None or self.progress.move != outgoing.move:
            self.progress = MoveProgress(outgoing.move, group.deadline_clock.now_ns, group.logged_bytes)
        progress = self.progress
        began_ns = group.clock.now_ns()
        target = self._map.report_for(outgoing.move.target)
        target_id = self._map.shard_list.id_of(outgoing.move.target)
        grown_bytes = group.logged_bytes - progress.logged_bytes
        is_pausing = began_ns < progress.resume_ns and grown_bytes < LOG_BYTES
        if self._is_waiting or is_pausing or target is None or target_id is None:
            return
        progress.logged_bytes += grown_bytes
        if group.writes.disk_pressure is DiskPressure.FULL and not outgoing.is_released:
            # It can neither release nor cancel. Without pieces, the target soon takes other moves again.
            progress.blocker = f"the disks of shard {table.shard} are full"
            return
        # The pieces must gain on the log. Reading the new entries costs far less than writing them did.
        log_bytes_max = LOG_BYTES + 2 * grown_bytes
        stored = self._executor.keyspace
        chunk = make_chunk(stored, outgoing, progress.position, group.core.applied_entries, log_bytes_max)
        if chunk is None:  # a newer leader has sent pieces
            return
        sent = _Sent(
            chunk,
            outgoing,
            _address_in(target, progress),
            target_id,
            is_complete=chunk.end is not None and is_complete(chunk.end, stored, outgoing),
            is_behind=chunk.end is not None and chunk.end.index < stored.index,
            began_ns=began_ns,
            began_ms=group.now_ms(),
        )
        version = self._executor.cluster_version
        shared = self._shard.shared_version
        request = Transfer(table.cluster_id, target_id, version, outgoing.is_released, chunk, shared)
        timeout_ms = _ANSWER_MS + sum(len(row or b"") for row in chunk.rows.values()) // _BYTES_PER_MS
        self._is_waiting = True
        self._links.ask("move", sent.address, request, timeout_ms, partial(self._on_answer, progress, sent))

    def _on_answer(self, progress: MoveProgress, sent: _Sent, answer: Answer) -> None:
        self._is_waiting = False
        if progress is self.progress:
            step = self._on_taken(progress, sent, answer) if isinstance(answer, Taken) else None
            if isinstance(answer, RequestRefused | RequestFailed):
                step = self._on_failure(progress, answer)
            if isinstance(step, Cancel) and sent.outgoing.is_released:
                step = None
            if step is not None:
                self._is_waiting = True
                on_reply = partial(self._on_step, progress, step)
                if isinstance(step, Finish):
                    self._writer.submit(Relayed(step.move.target, sent.target_cluster_id, step), on_reply)
                else:
                    self._writer.submit(step, on_reply)
        self.advance()

    def _on_failure(self, progress: MoveProgress, answer: RequestRefused | RequestFailed) -> Cancel | None:
        target = f"shard {progress.move.target}"
        progress.address = None
        progress.failures_count += 1
        progress.resume_ns = self._group.clock.now_ns() + _RETRY_NS
        if isinstance(answer, RequestRefused):
            progress.blocker = f"{target} refuses the slots: {answer.reason}"
            return Cancel(progress.move, progress.blocker)
        progress.blocker = f"{target} does not take the slots: {answer.reason}"
        is_silent = self._group.deadline_clock.now_ns - progress.heard_ns > _SILENCE_NS_MAX
        return Cancel(progress.move, progress.blocker) if is_silent else None

    def _on_taken(
        self, progress: MoveProgress, sent: _Sent, answer: Taken
    ) -> Release | Cancel | Finish | None:
        """Update `progress` from the target's `answer` to the batch of rows `sent`.

        Return the step that the source must commit next: to stop serving the slots, to cancel the move, or to
        finish it. Return None if the copying goes on.
        """
        move = progress.move
        receipt = answer.receipt
        now_ns = self._group.clock.now_ns()
        progress.heard_ns = self._group.deadline_clock.now_ns
        progress.address = sent.address
        progress.failures_count = 0
        progress.blocker = ""
        progress.resume_ns = now_ns + _RETRY_NS
        if receipt.state == "done":
            self.sent_rows_count += len(sent.chunk.rows)
            if receipt.time_ms - self._group.now_ms() > _RAISE_MS_MAX:
                return Finish(move)
            self._group.log_clock.raise_to(receipt.time_ms + 1)
            return Finish(move, receipt.time_ms)
        if receipt.state == "busy":
            progress.position = None
            progress.blocker = f"shard {move.target} receives other slots, or deletes old keys of these"
            return None

        # The target has read its clock at some moment between these two.
        error_ms = max(sent.began_ms - answer.time_ms, answer.time_ms - self._group.now_ms())
        if error_ms > _CLOCK_ERROR_MS_MAX and not (sent.outgoing.ignores_clocks or sent.outgoing.is_released):
            clocks = (
                f"the clocks of the shards {move.source} and {move.target} differ by {error_ms / 1000:.1f} s"
            )
            return Cancel(move, f"{clocks}, so keys would expire early or late; correct them, or ignore that")

        progress.position = receipt.position
        if receipt.position != sent.chunk.start:
            progress.resume_ns = 0
        if receipt.position is None and sent.chunk.start is not None:
            progress.restarts_count += 1
            progress.catch_up_count = 0
            reason = (
                "the copy had to begin again too often, because of FLUSHALL or because the log was trimmed"
            )
            return Cancel(move, reason) if progress.restarts_count > _RESTARTS_MAX else None
        if receipt.position is None or receipt.position != sent.chunk.end:
            return None

        progress.rows_count += len(sent.chunk.rows)
        self.sent_rows_count += len(sent.chunk.rows)
        if sent.outgoing.is_released:
            return None
        progress.catch_up_count += receipt.position.cursor == SCANNED and is_full(sent.chunk)
        if sent.is_complete or progress.catch_up_count > _CATCH_UP_CHUNKS_MAX:
            progress.resume_ns = 0
            return Release(move)
        if not sent.is_behind:
            percent = self._settings.config.move_share_percent
            progress.resume_ns = now_ns + min(
                _PAUSE_NS_MAX, (now_ns - sent.began_ns) * (100 - percent) // percent
            )
        return None

    def _on_step(self, progress: MoveProgress, step: Release | Cancel | Finish, reply: Reply) -> None:
        self._is_waiting = False
        slots = slots_text(step.move.slots)
        if isinstance(reply, Error):
            progress.blocker = reply.text
            progress.resume_ns = self._group.clock.now_ns() + _RETRY_NS
        elif isinstance(step, Finish):
            log.info(
                "shard %d owns the slots %s now", step.move.target, slots, extra={"event": "slots_moved"}
            )
        elif isinstance(step, Cancel):
            log.warning("the slots %s stay here: %s", slots, step.reason, extra={"event": "move_cancelled"})
        self.advance()


def _address_in(target: ShardReport, progress: MoveProgress) -> Address:
    """Return the peer address of the node of the `target` shard that gets the next batch of rows.

    That is the node that answered last. After failures, attempts alternate between the known leader, which
    may be outdated, and each member in turn.
    """
    if progress.address is not None:
        return progress.address
    attempt, is_guess = divmod(progress.failures_count, 2)
    node = (target.members[attempt % len(target.members)] if is_guess else target.master).node
    return node.peer_host, node.peer_port
