"""Detects that a node has lost entries which it acknowledged, as after a start on an old copy of its disk.

Raft assumes that this never happens, and can't prevent the consequences. But three of them are visible at a
follower, and each is a proof:

* The leader relies on an entry that this node has acknowledged to it, and the node doesn't have it. It may
  have forgotten votes too. It raises `StateLost`, and its driver must stop it permanently.
* The leader has committed another entry than one that this node knows to be committed. So a majority has
  lost that entry, and this node may have the only copy. It raises `HistoryDiverged` and changes nothing.
* The leader has another entry than this node with the same index and term. So a node has forgotten its vote,
  and that term had two leaders. The consistency check of Raft §5.3 would take the two logs for equal. This
  node raises `HistoryDiverged` too.

Not every loss leaves a proof. A new leader knows nothing of earlier acknowledgements, so it takes a node on
an old copy for one that lags.
"""

from __future__ import annotations

from zlib import crc32

from raftkv.raft.log import RaftLog
from raftkv.raft.state import RaftState
from raftkv.raft.types import AppendEntries, Heartbeat, HistoryDiverged, StateLost


def check_heartbeat(state: RaftState, msg: Heartbeat) -> None:
    """Follower: raise StateLost or HistoryDiverged if the heartbeat proves it.

    Entries from `term_start_index` on have the leader's term. That shows a divergence even if the leader has
    dropped the entries that differ, and would replace this node's state by a snapshot.
    """
    log = state.log

    def is_outdated(index: int) -> bool:
        return 0 < msg.term_start_index <= index and log.term_at(index) < msg.term

    if is_outdated(log.commit_index):
        raise HistoryDiverged(msg.sender, log.commit_index)
    acknowledged_index = msg.leader_commit
    if acknowledged_index > log.commit_index and (
        acknowledged_index > log.last_index or is_outdated(acknowledged_index)
    ):
        raise StateLost(msg.sender, acknowledged_index)


def check_entries(state: RaftState, msg: AppendEntries) -> None:
    """Follower: raise HistoryDiverged if the message has an entry's index and term, but another payload."""
    log = state.log
    is_comparable = msg.prev_log_checksum and _can_read(log, msg.prev_log_index, msg.prev_log_term)
    if is_comparable and checksum_at(log, msg.prev_log_index) != msg.prev_log_checksum:
        raise HistoryDiverged(msg.sender, log.commit_index)
    for entry in msg.entries[: max(0, log.last_index - msg.prev_log_index)]:
        if _can_read(log, entry.index, entry.term) and _payload_at(log, entry.index) != entry.payload:
            raise HistoryDiverged(msg.sender, log.commit_index)


def checksum_at(log: RaftLog, index: int) -> int:
    """Return the CRC-32 of an entry's payload; 0 if the entry was dropped."""
    return crc32(_payload_at(log, index)) if index > log.boundary_index else 0


def _can_read(log: RaftLog, index: int, term: int) -> bool:
    return index > log.boundary_index and log.has_entry(index=index, term=term)


def _payload_at(log: RaftLog, index: int) -> bytes:
    return log.entries(index, index + 1, 0)[0].payload


def is_from_outdated_leader(state: RaftState, msg: AppendEntries) -> bool:
    """True if the sender's log conflicts with entries committed here. Its term is over then.

    A later leader has committed other entries, and this node got them in a snapshot without having heard of
    that leader. Example: in Raft Figure 8, S4 follows S5 and receives a snapshot of S2's state from after
    (c). Raises HistoryDiverged if that can't be the reason: the sender has committed its conflicting entries,
    or an earlier leader has confirmed those of this node.
    """
    log = state.log
    if not _conflicts(log, msg, log.commit_index):
        return False
    if state.is_commit_confirmed or _conflicts(log, msg, min(log.commit_index, msg.leader_commit)):
        raise HistoryDiverged(msg.sender, log.commit_index)
    return True


def _conflicts(log: RaftLog, msg: AppendEntries, index_max: int) -> bool:
    """True if the message shows that the logs differ at `index_max` or before.

    Checking the last index that both have is enough: logs that differ once also differ from there on.
    """
    prev_log_index = msg.prev_log_index
    index = min(index_max, prev_log_index + len(msg.entries))
    if index < prev_log_index or index < log.boundary_index:
        return False
    term = msg.entries[index - prev_log_index - 1].term if index > prev_log_index else msg.prev_log_term
    return log.term_at(index) != term
