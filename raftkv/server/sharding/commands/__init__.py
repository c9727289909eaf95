"""The commands that inspect and modify shards: CLUSTER, RAFT SHARD and RAFT SHARDS.

Start with `cluster`, which presents the Raft groups as a Redis Cluster, even if there is only one group.
`topology` looks up shards and nodes, `migration` has the slot migration subcommands, and `unsupported` has
the rejected subcommands. `shard` handles requests from `raftkv shard`.

Handlers never change a slot table directly: each change goes through the shard's Raft log.
"""
