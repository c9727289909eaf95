"""Everything that a node keeps on disk: the Raft log, the state machine's rows, and snapshots."""
