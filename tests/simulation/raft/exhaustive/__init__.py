"""An exhaustive search of the real Raft core and driver: elections, unsynced writes, power loss, membership.

Three simplifications let it reach further than a search over single messages:

* A step is a whole exchange, such as "node 2 replicates two entries to node 4", so there is no network state.
* Rules that only forbid steps are bypassed. For example, a campaign needs neither a timeout nor a pre-vote.
* Nodes are independent, so the core runs only once for each pair of a node's state and an input.

Snapshots, reads, leases and timing are left to the random simulator. So are the log consistency check and the
followers' commit indexes, because a step sends the log from its first entry.

Reading order: `node` (the inputs of one node, and its state), `search` (the steps and the safety properties),
`liveness` (every quorum can elect a leader).
"""
