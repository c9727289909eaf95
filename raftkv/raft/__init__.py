"""The Raft consensus algorithm as a pure, deterministic library without I/O.

Start with `core.RaftCore`, which is one node. Its caller passes in messages, proposals and the time, and
takes out `Ready` values: what to write, send and apply. `types` defines these inputs and outputs, `driver`
carries out a Ready in the order that safety needs, and `codec` converts messages to bytes and back.

The rules are functions over `state.RaftState`: `election`, `replication`, `read_index`, `reconfiguration`,
`snapshot` and `transfer` follow the paper and the thesis. `liveness`, `lost_state` and the priorities in
`transfer` go beyond them. They build on `log`, `progress`, `quorum` and `membership`.

In comments, "Raft" is the extended version of Ongaro and Ousterhout's paper, and "thesis" is Ongaro's
dissertation. Every `now_ns` is a reading of one monotonic clock, in nanoseconds.
"""
