"""Compares the data of all replicas in the background, range by range, and has corrupt ones resync.

    leader                                       every node
      proposes a DIGEST entry, with the     ->   stores it in a row, takes a view of its rows at that entry,
        first key of a range                     and slowly digests a fixed amount of them
      asks for the digests                  ->   answers with its digest, and the key at which it stopped
      proposes the next DIGEST entry, with the results so far

Equal entries produce equal rows. So if digests differ, a node applied an entry differently, or a disk or
memory changed its data. Progress and results are replicated, so any leader can collect the digests and go on.

A repair replaces the whole state, so a majority in one range does not justify it:

1. Node A is wrong in one range, and the leader B in another one.
2. B and C outvote A, which gets a snapshot of B.
3. A and B outvote C, which had the only good copy.

So an outvoted node only becomes a *suspect*, and the pass starts over. The node is repaired if it differs
again, and a majority of the voters without any suspect has agreed in every range of that pass.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec import Struct, msgpack
from msgspec.structs import replace

from raftkv.engine.digests import Comparison, DigestSteps, PendingDigest
from raftkv.engine.group.group import Group
from raftkv.engine.group.ticker import NEVER_NS
from raftkv.engine.storage.space import Disks
from raftkv.engine.transport import handshake
from raftkv.engine.transport.transport import Transport
from raftkv.raft.types import DIGEST, ProtocolError

log = logging.getLogger(__name__)

#: Share of a core that the digest uses. A range takes about 15 seconds.
_CORE_SHARE: Final = 0.01
#: The longest pause after a step. Otherwise a process that was frozen in one would keep its view for hours.
_STEP_PAUSE_NS_MAX: Final = 10_000_000_000
#: Time between two passes. Also the wait for a connected node that this pass can no longer verify.
_PAUSE_NS: Final = 60_000_000_000
#: While nothing is written, the time between two passes is this much for each range, so that idle nodes rest.
_IDLE_PAUSE_NS: Final = 600_000_000_000
#: A node that misses one range is not verified in that pass. So it gets time to reboot, and some retries.
_GRACE_NS: Final = 180_000_000_000
_RETRIES_MAX: Final = 5
#: Time after which the leader asks again.
_ASK_NS: Final = 2_000_000_000


class Digest(Struct, frozen=True, array_like=True):
    """A node's result for the range of the DIGEST entry at `index`."""

    index: int
    #: Empty if the node has no view at that entry, for example after a restart.
    digest: bytes = b""
    #: The key at which the next range begins. None if this is the last one.
    end: bytes | None = None
    #: The index of the node's last installed snapshot, or 0.
    snapshot_index: int = 0


class CorruptionCheck:
    """Computes this node's digests and, while it leads, compares them with those of the other nodes."""

    def __init__(
        self,
        *,
        cluster_id: bytes,
        node_id: int,
        group: Group,
        peer_addresses: Callable[[frozenset[int]], dict[int, handshake.Address]],
        disks: Disks,
        links: Transport,
    ) -> None:
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._group = group
        self._peer_addresses = peer_addresses
        self._disks = disks
        self._links = links
        links.answer_questions(handshake.DIGEST, self.on_question)
        self._now_ns = group.clock.now_ns
        #: The last DIGEST entry that was taken from the state machine, when that was, and its content.
        self._taken: PendingDigest | None = None
        self._taken_ns = 0
        self.comparison = Comparison()
        #: The unfinished digest for that entry, and when its next step is due.
        self._steps: DigestSteps | None = None
        self._resume_ns = 0
        #: By node: the results for that entry, as far as this node knows them.
        self._answers: dict[int, Digest] = {}
        #: The term in which this node has proposed the next entry, or 0.
        self._proposed_term = 0
        self._ask_ns = 0
        #: The number of applied commands when the last pass began.
        self._commands_count = 0

    def on_question(self, _question: bytes) -> bytes:
        """Answer the leader with this node's `Digest`. Its index is 0 while it is being computed."""
        return msgpack.encode(self._answers.get(self._node_id, Digest(0)))

    @property
    def tick_due_ns(self) -> int:
        """When the next step of the digest is due."""
        return NEVER_NS if self._steps is None else self._resume_ns

    def on_tick(self) -> None:
        """Continue the current digest and, as the leader, the comparison. Raises StateDamaged."""
        group = self._group
        if (pending := group.machine.digest_to_compare) is None:
            return
        now_ns = self._now_ns()
        if pending is not self._taken:
            self._take(pending, now_ns)
        if self._steps is not None and now_ns >= self._resume_ns:
            self._compute_step(self._steps, now_ns)
        if now_ns >= self._ask_ns and group.is_serving and group.has_peers:
            self._ask_ns = now_ns + _ASK_NS
            if self._proposed_term != group.core.current_term:
                self._lead(now_ns - self._taken_ns)

    def _take(self, pending: PendingDigest, now_ns: int) -> None:
        """Switch to a new DIGEST entry, and drop the view of the previous one."""
        is_own = pending.comparison.cluster_id == self._cluster_id
        state = self.comparison = pending.comparison if is_own else Comparison(self._cluster_id)
        self._taken = pending
        self._taken_ns = now_ns
        self._steps = pending.steps
        self._answers = {} if pending.steps else {self._node_id: Digest(state.index)}
        self._proposed_term = 0
        if state.first == b"":
            self._commands_count = self._group.applier.commands_count
        # The snapshot that repairs this node contains the verdict too, and must not cause another repair.
        if self._node_id in state.corrupt and state.snapshot_indexes[self._node_id] == self._snapshot_index:
            reason = f"its rows before entry {state.index} differ from those of the majority"
            raise self._disks.kv_store.recorder.mark(reason)

    @property
    def _snapshot_index(self) -> int:
        installed = self._disks.data_dir.installed
        return installed.index if installed else 0

    def _compute_step(self, steps: DigestSteps, now_ns: int) -> None:
        try:
            next(steps)
            # The view keeps compacted files on disk. They must not cause writes to be refused.
            if self._disks.space.free_bytes < 2 * self._disks.space.free_bytes_min:
                steps.close()
        except StopIteration as stop:
            digest, end = stop.value or (b"", None)
            self._answers[self._node_id] = Digest(self.comparison.index, digest, end, self._snapshot_index)
            self._steps = None
        self._resume_ns = now_ns + min(int((self._now_ns() - now_ns) / _CORE_SHARE), _STEP_PAUSE_NS_MAX)

    # -- the leader -------------------------------------------------------------------------

    def _lead(self, age_ns: int) -> None:
        """Start a pass, ask for digests, or compare them. `age_ns` is the time since the last entry."""
        state = self.comparison
        core = self._group.core
        if state.first is None:
            is_idle = self._group.applier.commands_count == self._commands_count and not state.differing
            pause_ns = max(_PAUSE_NS, _IDLE_PAUSE_NS * state.last_ranges_count if is_idle else 0)
            if state.last_pass_ms:  # so that a restart does not extend the pause
                age_ns = max(age_ns, (self._group.clock.wall_ms() - state.last_pass_ms) * 1_000_000)
            if age_ns >= pause_ns:
                self._propose(self._new_pass(state))
            return

        members = core.membership.member_ids
        found = {each: answer for each, answer in self._answers.items() if answer.digest and each in members}
        failed = self._answers.keys() - found.keys()
        missing = members.difference(self._answers)
        # A clone of this cluster must not judge the original members, which refuse its connections.
        expected = {each for each in missing if each == self._node_id or self._links.is_connected(each)}
        deserves_retry = failed & state.matching and state.retries_count < _RETRIES_MAX
        is_stuck = age_ns >= _GRACE_NS and not core.is_majority([*found, *expected])
        wait_ns = _GRACE_NS if missing & state.matching else _PAUSE_NS if expected else 0
        if deserves_retry or is_stuck:
            self._propose(replace(state, retries_count=state.retries_count + 1))
        elif age_ns >= wait_ns and core.is_majority(found):
            self._propose(self._after_range(state, found))
        else:
            for node_id, address in self._peer_addresses(members).items():
                if node_id in expected:
                    on_answer = partial(self._on_answer, node_id)
                    self._links.send_question(address, handshake.DIGEST, b"", on_answer)

    def _on_answer(self, node_id: int, answer: bytes | str) -> None:
        if isinstance(answer, str):
            return  # no answer: the leader asks again
        try:
            told = handshake.decode_struct(Digest, answer)
        except ProtocolError as error:
            log.warning("ignored an invalid digest of node %d: %s", node_id, error)
            return
        if told.index == self.comparison.index:
            self._answers[node_id] = told
            self._ask_ns = 0  # compare at once, because this node may not lead for long

    def _new_pass(self, state: Comparison) -> Comparison:
        members = self._group.core.membership.member_ids
        return replace(
            state, first=b"", ranges_count=0, matching=members, mismatched=frozenset(), corrupt=frozenset()
        )

    def _after_range(self, state: Comparison, found: dict[int, Digest]) -> Comparison:
        """Return the state that follows from the digests of the current range."""
        core = self._group.core
        members = core.membership.member_ids
        voters = core.membership.voter_ids
        # Only voters count. Learners that copied their state from a wrong node would side with it.
        votes = Counter((found[each].digest, found[each].end) for each in voters.intersection(found))
        digest, end = max(votes, key=votes.__getitem__)
        agreeing = frozenset(each for each in found if (found[each].digest, found[each].end) == (digest, end))
        has_majority = core.is_majority(agreeing)
        outvoted = frozenset(found.keys() - agreeing if has_majority else ())

        # Earlier results, good or bad, do not apply to a node that has installed a snapshot since.
        before = state.snapshot_indexes
        indexes = {
            each: found[each].snapshot_index if each in found else before.get(each, 0) for each in members
        }
        unchanged = {each for each in members if indexes[each] == before.get(each)}
        matching = state.matching & unchanged if state.ranges_count else members
        suspects = state.suspects & unchanged
        state = replace(
            state,
            first=end,
            retries_count=0,
            ranges_count=state.ranges_count + 1,
            matching=matching & agreeing if has_majority else frozenset(),
            mismatched=(state.mismatched & unchanged) | outvoted,
            suspects=suspects | outvoted,
            disputed=(state.disputed & unchanged).union(() if has_majority else found),
            snapshot_indexes=indexes,
        )
        if outvoted - suspects:
            return self._new_pass(state)
        if end is not None:
            return state

        # A suspect is no witness, because the node that agrees with it may have copied its state.
        is_conclusive = core.is_majority(state.matching - suspects) or voters <= state.matching
        verified = state.matching if is_conclusive else frozenset()
        return replace(
            state,
            suspects=suspects - verified,
            disputed=state.disputed - verified,
            corrupt=state.mismatched if is_conclusive else frozenset(),
            last_pass_ms=self._group.clock.wall_ms(),
            last_ranges_count=state.ranges_count,
            verified=verified,
        )

    def _propose(self, state: Comparison) -> None:
        """Propose the next DIGEST entry, and log new findings. If it is refused, `_lead` tries again."""
        core = self._group.core
        if not self._group.maybe_propose(msgpack.encode(replace(state, index=core.last_index + 1)), DIGEST):
            return
        self._proposed_term = core.current_term
        if state.differing == self.comparison.differing and not state.corrupt:
            return
        names = ", ".join(map(str, sorted(state.corrupt or state.differing)))
        if state.corrupt:
            verdict = f"the data of node {names} differs from the majority, and will be replaced"
        elif names:
            verdict = f"the data of node {names} differs; a repair needs a majority that agrees on all data"
        else:
            verdict = "no node is known to have different data any more"
        index = self.comparison.index
        event = "data_differ" if names else "data_same"
        fields = {"event": event, "index": index, "differing": sorted(state.differing)}
        log.log(logging.ERROR if names else logging.INFO, "entry %d: %s", index, verdict, extra=fields)
