"""A node with a broken lease. It takes the arguments of `raftkv`.

The leader's lease never ends before it hears of another leader, so it answers reads with old data while it is
isolated. A run with three of these nodes must detect that.
"""

from __future__ import annotations

from raftkv.cli.main import main
from raftkv.raft import election, read_index
from raftkv.raft.state import RaftState


def is_endless_lease_valid(state: RaftState, now_ns: int) -> bool:
    """True for every leader that has begun to serve, at any time. This breaks thesis §6.4.1."""
    del now_ns
    leader = state.leader
    return leader is not None and state.log.last_applied >= leader.term_start_index


def lead_on_without_a_majority(state: RaftState) -> None:
    """Don't step down. Otherwise only reads before the leader's next tick would be stale."""
    del state


if __name__ == "__main__":
    read_index.is_lease_valid = is_endless_lease_valid
    election.check_quorum = lead_on_without_a_majority
    main()
