"""The commands that show and change the shards: CLUSTER, RAFT SHARD and RAFT SHARDS.

Start with `cluster`, which presents the Raft groups as a Redis Cluster, also if there is only one group.
`topology` finds the shards and nodes for it, `migration` has the subcommands that move slots, and
`unsupported` the refused ones. `shard` answers the requests of `raftkv shard`.

No handler changes a slot table itself: each change is a step that goes through the shard's Raft log.
"""
