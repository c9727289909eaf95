"""Compares the data of all replicas regularly, to detect differences between them.

    leader                                       every node
      proposes an EMPTY entry               ->   takes a view of its rows after that entry,
                                                 and computes their digest slowly
      asks for the newest digest            ->   answers with the digest and its index
      compares the digests of one index
      sends a node its own digest back,     ->   marks its state as damaged, and heals
        if a majority has another one

The first entry of a leader's term is an EMPTY one, too, and also starts a digest. Equal entries produce equal
rows. So if digests differ, a node applied an entry differently, or a disk or memory changed its data.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Set
from functools import partial
from typing import Final

import msgspec

from raftkv.engine.group.group import Group
from raftkv.engine.group.ticker import NEVER_NS
from raftkv.engine.storage.row_store import PendingDigest
from raftkv.engine.storage.space import Disks
from raftkv.engine.transport.handshake import DIGEST, Address, decode_struct
from raftkv.engine.transport.transport import Transport
from raftkv.raft.types import EMPTY, ProtocolError

log = logging.getLogger(__name__)

#: Share of a core that the digest uses. A million keys take some minutes.
_CORE_SHARE: Final = 0.01
#: Minimum time between two comparisons.
_PAUSE_NS: Final = 60_000_000_000
#: While nothing is written, the pause is this many times as long as the digest took, so that idle nodes rest.
_IDLE_PAUSE_FACTOR: Final = 20
#: Time after which the leader asks again.
_ASK_NS: Final = 2_000_000_000


class Digest(msgspec.Struct, frozen=True, array_like=True):
    """The answer to a leader's question."""

    digest: bytes
    #: Log index of the state that was digested, or 0 before the first digest.
    index: int


class CorruptionCheck:
    """Computes this node's digests and, while it leads, compares them with those of the other nodes."""

    def __init__(
        self,
        *,
        node_id: int,
        group: Group,
        peer_addresses: Callable[[frozenset[int]], dict[int, Address]],
        disks: Disks,
        links: Transport,
    ) -> None:
        self._node_id = node_id
        self._group = group
        self._peer_addresses = peer_addresses
        self._disks = disks
        self._links = links
        links.answer_questions(DIGEST, self.on_question)
        self._now_ns = group.clock.now_ns
        #: The last digest that was taken from the state machine, and the same while it is being computed.
        self._taken: PendingDigest | None = None
        self._work: PendingDigest | None = None
        #: The state machine's number of changes when that digest was taken.
        self._changes_count = 0
        #: When its computation began, and when the next step is due.
        self._began_ns = 0
        self._resume_ns = 0
        self._newest = Digest(b"", 0)
        #: The digests of all nodes at `_newest.index`, as far as this node knows them.
        self._found: dict[int, bytes] = {}
        #: The newest index that was compared.
        self._compared_index = 0
        #: For the leader: when to ask again for missing digests, when to compare without them, and when to
        #: start the next comparison.
        self._look_ns = self._give_up_ns = self._next_ns = 0
        #: Without writes, the next comparison starts no earlier than this.
        self._idle_next_ns = 0
        self._differing: set[int] = set()
        #: The index at which a majority has contradicted this node's digest, or 0.
        self._wrong_index = 0

    @property
    def differing(self) -> Set[int]:
        """The nodes whose data differs from the majority's, if this node leads and has found any."""
        return self._differing if self._group.is_leader else frozenset()

    def on_question(self, question: bytes) -> bytes:
        """Answer the leader with the newest digest.

        The question is usually empty. If it repeats this node's digest, a majority has another one.
        """
        answer = msgspec.msgpack.encode(self._newest)
        if question == answer:
            self._wrong_index = self._newest.index
        return answer

    @property
    def tick_due_ns(self) -> int:
        """When the next step of the digest is due."""
        return NEVER_NS if self._work is None else self._resume_ns

    def on_tick(self) -> None:
        """Continue the current digest and, as the leader, the comparison. Raises StateDamaged."""
        if self._wrong_index:
            reason = f"its rows after entry {self._wrong_index} differ from those of the majority"
            raise self._disks.kv_store.recorder.mark(reason)
        now_ns = self._now_ns()
        if (digest := self._group.machine.digest_to_compare) is not self._taken:
            # Drop an older digest that is not finished. The other nodes do the same.
            self._taken = self._work = digest
            self._began_ns = now_ns
            self._changes_count = self._group.machine.changes_count
        if self._work is not None and now_ns >= self._resume_ns:
            self._compute_step(self._work, now_ns)
        if now_ns >= self._look_ns and self._group.is_serving and self._group.has_peers:
            self._look_ns = now_ns + _ASK_NS
            self._lead(now_ns)

    def _compute_step(self, work: PendingDigest, now_ns: int) -> None:
        # The view keeps compacted files on disk. They must not cause writes to be refused.
        disk = self._disks.space
        if disk.free_bytes < 2 * disk.free_bytes_min:
            work.steps.close()
            self._work = None
            return
        try:
            next(work.steps)
        except StopIteration as end:
            self._work = None
            self._newest = Digest(end.value, work.index)
            self._found = {self._node_id: self._newest.digest}
            self._idle_next_ns = now_ns + _IDLE_PAUSE_FACTOR * (now_ns - self._began_ns)
            # Other nodes may take longer than this one.
            self._give_up_ns = now_ns + max(_PAUSE_NS, 2 * (now_ns - self._began_ns))
        self._resume_ns = now_ns + int((self._now_ns() - now_ns) / _CORE_SHARE)

    # -- the leader -------------------------------------------------------------------------

    def _lead(self, now_ns: int) -> None:
        """Ask for missing digests, compare them, or start the next comparison."""
        index = self._newest.index
        if index > self._compared_index:
            members = self._group.core.membership.member_ids
            addresses = self._peer_addresses(members)
            missing = members & addresses.keys() - self._found.keys()
            if not missing or now_ns >= self._give_up_ns:
                self._compare()
                self._next_ns = now_ns + _PAUSE_NS
            else:
                # A clone of this cluster must not judge the original members, which refuse its connections.
                for node_id in filter(self._links.is_connected, missing):
                    self._links.send_question(
                        addresses[node_id], DIGEST, b"", partial(self._on_answer, node_id)
                    )
        elif self._taken is not None and self._work is None and now_ns >= self._next_ns:
            # A backup answers each EMPTY entry with one that only carries the time. That is no write.
            has_few_entries = self._group.core.last_index <= index + 1
            is_idle = has_few_entries and self._group.machine.changes_count == self._changes_count
            if is_idle and now_ns < self._idle_next_ns:
                return
            self._next_ns = now_ns + _PAUSE_NS
            self._group.maybe_propose(b"", EMPTY)

    def _on_answer(self, node_id: int, answer: bytes | str) -> None:
        if isinstance(answer, str):
            return  # no answer: the leader asks again
        try:
            told = decode_struct(Digest, answer)
        except ProtocolError as error:
            log.warning("ignored an invalid digest of node %d: %s", node_id, error)
            return
        if told.index == self._newest.index:
            self._found[node_id] = told.digest

    def _compare(self) -> None:
        """Find the nodes whose digest differs from the majority's."""
        found = self._found
        members = self._group.core.membership.member_ids
        self._compared_index = self._newest.index
        # Only voters count. Learners that copied their state from a wrong node would side with it.
        voters = self._group.core.membership.voter_ids
        votes = Counter(digest for node_id, digest in found.items() if node_id in voters)
        digest = max(found.values(), key=votes.__getitem__)
        has_majority = self._group.core.is_majority([each for each in found if found[each] == digest])
        differing = {node_id for node_id, other in found.items() if other != digest}
        if has_majority:
            self._report_wrong(members & differing)
        elif differing:
            differing = set(found)
        # A differing node stays marked until it agrees with a majority.
        differing |= (self._differing & members) - (found.keys() if has_majority else set())
        if differing == self._differing:
            return
        self._differing = differing
        names = ", ".join(map(str, sorted(differing)))
        verdict = "all nodes have the same data again"
        if differing and has_majority:
            verdict = f"the data of node {names} differs from the majority, and will be replaced"
        elif differing:
            verdict = f"the data of nodes {names} differs, and no majority agrees"
        level = logging.ERROR if differing else logging.INFO
        event = "data_differ" if differing else "data_same"
        fields = {"event": event, "index": self._compared_index, "differing": sorted(differing)}
        log.log(level, "entry %d: %s", self._compared_index, verdict, extra=fields)

    def _report_wrong(self, node_ids: frozenset[int]) -> None:
        """Tell these nodes that their digest is wrong. The next comparison repeats a lost message."""
        if self._node_id in node_ids:
            self._wrong_index = self._newest.index
        for node_id, address in self._peer_addresses(node_ids).items():
            if node_id in node_ids:
                wrong = msgspec.msgpack.encode(Digest(self._found[node_id], self._newest.index))
                self._links.send_question(address, DIGEST, wrong, lambda _answer: None)
