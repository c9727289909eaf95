"""Queues clients' write commands until they are proposed, and tracks them until their result is known.

A `PendingBatch` collects commands until the leader runs them, in one entry or several. Then only the log
decides their result:
* An entry with the same index and term is applied: the commands were done, and their replies are valid.
* An entry of a later term is applied first: the commands were not done, and are queued again, or
  rejected if they may have stopped the leader.
* The deadline passes first: the result is unknown. A change of the leader alone decides nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, Final, Protocol

from raftkv.engine.group.batch import Answer, Origin, Payload, SubBatch
from raftkv.raft.types import EntryId

#: A batch takes no more commands beyond these. Those that one client sends together may exceed them.
BATCH_COMMANDS_MAX: Final = 2048
BATCH_BYTES_MAX: Final = 1 << 20


class WriteSink(Protocol):
    """Receives the outcomes of one client's writes. A slot is the number that it has given a command."""

    def resolve(self, first_slot: int, replies: Sequence[Any], /) -> None:
        """Take the replies for the slots from `first_slot` on."""

    def reject(self, first_slot: int, commands: list[list[bytes]], /) -> None:
        """Answer each command with a definite error: none of them was done or ever will be."""

    def time_out(self, first_slot: int, commands: list[list[bytes]], /) -> None:
        """Answer that the outcome of each command is unknown: it may or may not take effect."""


#: (client, its first slot, number of commands): consecutive commands of a batch that one client waits for.
#: One is made per chunk of requests. It is a tuple because an object would take six times as long to make.
Waiter = tuple[WriteSink, int, int]


@dataclass(slots=True, eq=False)
class PendingBatch:
    """Commands that are queued, forwarded and run together."""

    #: By `DeadlineClock`.
    deadline_ns: int
    sub_batches: list[SubBatch] = field(default_factory=list)
    #: In the order of the commands. Empty if another node has forwarded them.
    waiters: list[Waiter] = field(default_factory=list)
    count: int = 0
    size_bytes: int = 0
    #: Memory of the commands.
    memory_bytes: int = 0
    #: Only if another node has forwarded the batch: from where, and to the leader of which term.
    origin: Origin | None = None
    term: int = 0
    #: False once it takes no more commands.
    is_open: bool = True
    #: True if all clients of this node were answered, or are being answered now.
    is_answered: bool = False
    #: True if it is rejected instead of repeated when its entry is lost. It was forwarded and lost once
    #: before, or it has run for longer than an election timeout.
    is_suspect: bool = False
    #: True once the leader has begun to prefetch the rows of its commands.
    has_begun_prefetch: bool = False
    #: True until that has ended.
    is_loading: bool = False

    # The rest is for the statistics of the application.

    #: None until it is proposed, or its answer is applied.
    entry_id: EntryId | None = None
    #: Number of other nodes' commands in that entry.
    forwarded_count: int = 0
    #: When it got its first command, was proposed or forwarded, was on this node's disk, and was committed.
    #: 0 until then. A forwarded batch only has the first two.
    begin_ns: int = 0
    proposed_ns: int = 0
    synced_ns: int = 0
    committed_ns: int = 0
    #: What `describe` has returned for the first command. None if the batch has no client of this node.
    oldest: Any = None
    #: See `GroupCallbacks.describe_write`.
    describe: Callable[[WriteSink, list[bytes]], Any] | None = None

    def on_first_write(self, now_ns: int, describe: Callable[[WriteSink, list[bytes]], Any]) -> None:
        """Record when the first command was submitted, and its description."""
        self.begin_ns = now_ns
        self.describe = describe
        self.oldest = describe(self.waiters[0][0], self.sub_batches[0].commands[0])

    def on_proposed(self, entry_id: EntryId, now_ns: int, *, forwarded_count: int, is_slow: bool) -> None:
        """Record that this node has run the batch. `is_slow` if the entry took over an election timeout."""
        self.entry_id = entry_id
        self.proposed_ns = now_ns
        self.forwarded_count = forwarded_count
        self.is_suspect |= is_slow

    def on_forwarded(self, now_ns: int) -> None:
        """Record that the batch was sent to the leader."""
        self.proposed_ns = now_ns

    def on_found(self, entry_id: EntryId) -> None:
        """Record the entry that has decided the result of this forwarded batch."""
        self.entry_id = entry_id

    def set_loading(self, *, is_loading: bool) -> None:
        """Record whether the commands wait for their rows. Later commands go into another batch."""
        self.has_begun_prefetch = True
        self.is_loading = is_loading
        self.is_open = False

    def mark_suspect(self) -> None:
        """Record that the batch must be rejected if it is lost from now on."""
        self.is_suspect = True

    def resolve(self, replies: list[Any]) -> None:
        """Send the replies to all commands."""
        self._mark_answered()
        first = 0
        for sink, first_slot, count in self.waiters:
            end = first + count
            sink.resolve(first_slot, replies[first:end])
            first = end
        self._forget()

    def reject(self) -> None:
        """Tell every client that its commands were not done and never will be."""
        self._mark_answered()
        for sink, first_slot, commands in self._commands_by_waiter():
            sink.reject(first_slot, commands)
        self._forget()

    def time_out(self) -> None:
        """Tell every client that the outcome is unknown."""
        self._mark_answered()
        for sink, first_slot, commands in self._commands_by_waiter():
            sink.time_out(first_slot, commands)
        self._forget()

    def cut(self, count: int) -> PendingBatch:
        """Move the first commands to a new batch, and return that. Their memory still counts here."""
        first = replace(self, sub_batches=[], count=count, size_bytes=0, memory_bytes=0)
        first.waiters, self.waiters = _split(self.waiters, count)
        self.count -= count
        self.is_open = False
        while count:
            sub_batch = self.sub_batches[0]
            first.sub_batches.append(SubBatch(sub_batch.context, sub_batch.commands[:count]))
            if count < len(sub_batch.commands):
                self.sub_batches[0] = SubBatch(sub_batch.context, sub_batch.commands[count:])
                break
            count -= len(self.sub_batches.pop(0).commands)
        if self.describe is not None:
            self.oldest = self.describe(self.waiters[0][0], self.sub_batches[0].commands[0])
        return first

    def split_off(self, is_taken: Callable[[WriteSink], bool]) -> PendingBatch:
        """Move the requests of some clients from this queued batch to a new one, and return that."""
        taken = PendingBatch(self.deadline_ns)
        commands = iter(
            [(sub_batch.context, command) for sub_batch in self.sub_batches for command in sub_batch.commands]
        )
        waiters = self.waiters
        self.sub_batches = []
        self.waiters = []
        self.count = 0
        for waiter in waiters:
            batch = taken if is_taken(waiter[0]) else self
            batch.waiters.append(waiter)
            for context, command in islice(commands, waiter[2]):
                if not batch.sub_batches or batch.sub_batches[-1].context != context:
                    batch.sub_batches.append(SubBatch(context, []))
                batch.sub_batches[-1].commands.append(command)
                batch.count += 1
        return taken

    def extend_deadline(self, deadline_ns: int) -> None:
        """Let the clients wait at least until this time of the `DeadlineClock`."""
        self.deadline_ns = max(self.deadline_ns, deadline_ns)

    def take_back(self) -> None:
        """Forget the entry that this batch was to become, so that it can be run or forwarded again."""
        self.entry_id = None
        self.is_open = False
        self.forwarded_count = self.synced_ns = self.committed_ns = 0

    def _commands_by_waiter(self) -> list[tuple[WriteSink, int, list[list[bytes]]]]:
        commands = iter([command for sub_batch in self.sub_batches for command in sub_batch.commands])
        return [(sink, first_slot, list(islice(commands, count))) for sink, first_slot, count in self.waiters]

    def _mark_answered(self) -> None:
        """Mark the batch as answered before any sink is called: a sink may submit more requests at once."""
        assert not self.is_answered, "the batch is already answered"
        self.is_answered = True

    def _forget(self) -> None:
        """Free the commands, because the batch itself may be kept for a while."""
        self.sub_batches = []
        self.waiters = []
        self.oldest = self.describe = None


def _split(waiters: list[Waiter], count: int) -> tuple[list[Waiter], list[Waiter]]:
    """Return the waiters for the first `count` commands, and the waiters for the rest."""
    for position, (sink, first_slot, wanted) in enumerate(waiters):
        if count < wanted:
            told = [*waiters[:position], (sink, first_slot, count)] if count else waiters[:position]
            return told, [(sink, first_slot + count, wanted - count), *waiters[position + 1 :]]
        count -= wanted
    return waiters, []


class WriteQueue:
    """The one queue of commands that have not run or been forwarded yet, in the order of their arrival.

    If the leader's own batches came first, slow commands would starve the clients of followers.

    Invariant: only this node's newest batch accepts more commands. So each client's commands stay in order.
    """

    def __init__(self, *, deadline_ns: Callable[[], int]) -> None:
        """`deadline_ns` returns the deadline of a new batch."""
        self._deadline_ns = deadline_ns
        self._batches: deque[PendingBatch] = deque()
        #: Those of them that come from this node's own clients.
        self._own: deque[PendingBatch] = deque()
        #: Total size of the others.
        self.forwarded_bytes = 0
        #: Number of additions since the start.
        self.added_count = 0

    def __len__(self) -> int:
        """Return the number of batches from this node's own clients."""
        return len(self._own)

    @property
    def has_any(self) -> bool:
        """True if any commands are queued, from clients of this or other nodes."""
        return bool(self._batches)

    def add(
        self,
        sink: WriteSink,
        first_slot: int,
        context: int,
        commands: list[list[bytes]],
        size_bytes: int,
        memory_bytes: int = 0,
    ) -> PendingBatch:
        """Queue one client's consecutive commands. Return the batch that contains them.

        If they don't fit into the newest batch, a new one is begun. Commands that exceed the limit by
        themselves therefore get a batch of their own.
        """
        batch = self._own[-1] if self._own else None
        count = len(commands)
        if (
            batch is None
            or not batch.is_open
            or batch.size_bytes + size_bytes > BATCH_BYTES_MAX
            or batch.count + count > BATCH_COMMANDS_MAX
        ):
            batch = PendingBatch(self._deadline_ns())
            self._batches.append(batch)
            self._own.append(batch)
        waiters = batch.waiters
        if waiters and (sub_batch := batch.sub_batches[-1]).context == context:
            sub_batch.commands.extend(commands)
        else:
            batch.sub_batches.append(SubBatch(context, list(commands)))
        if waiters and (last := waiters[-1])[0] is sink and last[1] + last[2] == first_slot:
            waiters[-1] = (sink, last[1], last[2] + count)  # its replies are sent together
        else:
            waiters.append((sink, first_slot, count))
        batch.count += count
        batch.size_bytes += size_bytes
        batch.memory_bytes += memory_bytes
        self.added_count += 1
        return batch

    def add_forwarded(
        self, term: int, origin: Origin, sub_batches: list[SubBatch], *, size_bytes: int
    ) -> None:
        """Queue commands that another node forwarded in `term`."""
        count = sum([len(sub_batch.commands) for sub_batch in sub_batches])
        self._batches.append(PendingBatch(0, sub_batches, [], count, size_bytes, origin=origin, term=term))
        self.forwarded_bytes += size_bytes
        self.added_count += 1

    def first(self, term: int) -> PendingBatch | None:
        """Return the oldest batch for the leader of `term`. Drop those that were meant for an earlier one."""
        while self._batches and self._batches[0].origin is not None and self._batches[0].term != term:
            self.pop()
        return self._batches[0] if self._batches else None

    def oldest(self, commands_count: int) -> Iterator[PendingBatch]:
        """Yield the batches that have the oldest `commands_count` commands."""
        for batch in self._batches:
            if commands_count <= 0:
                return
            yield batch
            commands_count -= batch.count

    def pop(self) -> PendingBatch:
        """Take out the oldest batch."""
        batch = self._batches.popleft()
        if batch.origin is None:
            self._own.popleft()
        else:
            self.forwarded_bytes -= batch.size_bytes
        return batch

    def drop_forwarded(self) -> None:
        """Drop all commands that other nodes forwarded."""
        if len(self._batches) != len(self._own):
            self._batches = self._own.copy()
            self.forwarded_bytes = 0

    def cancel(self, origin: Origin) -> None:
        """Drop all commands that the process of this origin has forwarded."""
        kept: deque[PendingBatch] = deque()
        for batch in self._batches:
            if batch.origin and (batch.origin.node_id, batch.origin.incarnation) == (
                origin.node_id,
                origin.incarnation,
            ):
                self.forwarded_bytes -= batch.size_bytes
            else:
                kept.append(batch)
        self._batches = kept

    def put_back(self, batches: list[PendingBatch]) -> None:
        """Put batches of this node that were not done, oldest first, back at the front of the queue."""
        self._batches.extendleft(reversed(batches))
        self._own.extendleft(reversed(batches))
        self.added_count += len(batches)

    def is_overdue(self, now_ns: int) -> bool:
        """True if the deadline of this node's oldest batch has passed."""
        return bool(self._own) and self._own[0].deadline_ns <= now_ns

    def pop_all(self) -> list[PendingBatch]:
        """Take out all batches of this node's clients, oldest first."""
        own = list(self._own)
        self._own.clear()
        self._batches = deque(batch for batch in self._batches if batch.origin is not None)
        return own


@dataclass(slots=True)
class Proposal:
    """An entry that this node has made as the leader."""

    entry_id: EntryId
    payload: Payload
    #: The batches of this node's clients, each with its answer, which is held until the entry is stored.
    own: list[tuple[PendingBatch, Answer]]


class PendingEntries:
    """The entries that this node has proposed, until they or an entry of a later term are applied.

    One stays here even if it is removed from this node's log: with five nodes, another node that still has it
    may be elected and commit it.

    Invariant: all entries are of the same `term`.
    """

    def __init__(self) -> None:
        #: In ascending order.
        self._by_index: dict[int, Proposal] = {}
        self.term = 0

    def __len__(self) -> int:
        return len(self._by_index)

    def add(self, proposal: Proposal) -> None:
        """Add the newest entry. Those of earlier terms must have been taken out."""
        assert proposal.entry_id.term == self.term or not self._by_index, (
            "an entry of an earlier term is open"
        )
        self.term = proposal.entry_id.term
        self._by_index[proposal.entry_id.index] = proposal

    def pop(self, entry_id: EntryId) -> Proposal | None:
        """Remove and return the proposal that became this entry, or None.

        The index alone is not enough: another leader may have committed another entry there.
        """
        return self._by_index.pop(entry_id.index, None) if entry_id.term == self.term else None

    def unanswered(self) -> list[PendingBatch]:
        """Return the batches whose clients still wait, oldest first."""
        return [batch for each in self._by_index.values() for batch, _ in each.own if not batch.is_answered]

    def note_progress(self, persisted_index: int, commit_index: int, now_ns: int) -> None:
        """Record the time in the batches that have reached this node's disk, or a majority."""
        for index, proposal in self._by_index.items():
            for batch, _ in proposal.own:
                if index <= persisted_index and not batch.synced_ns:
                    batch.synced_ns = now_ns
                if index <= commit_index and not batch.committed_ns:
                    batch.committed_ns = now_ns

    def is_overdue(self, now_ns: int) -> bool:
        """True if the deadline of an unanswered batch has passed."""
        return any(batch.deadline_ns <= now_ns for batch in self.unanswered())

    def pop_all(self) -> list[PendingBatch]:
        """Take out all entries. Return their batches that are not answered, oldest first."""
        unanswered = self.unanswered()
        self._by_index.clear()
        return unanswered
