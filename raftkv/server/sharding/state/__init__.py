"""Decides which shard owns a slot, and hands slots over. It does no I/O; `server.sharding` drives it.

Start with `table`, which is what a shard stores. `handover` has the steps that change it, and `chunks` copies
the rows. `purge` deletes the rows of slots that have left. `map` combines the tables of all shards for
clients. Requests for slots that a shard does not serve are refused by `core.checks`.

`removal` decides when a shard may be removed. `proofs` stops an outdated or replaced shard, and `repair`
lets a stopped or restored shard serve again. A collection that was renamed before the cluster had shards may
have rows in the slot of its old name: `relocation` moves them to the slot of its current name.
`shared` has the users and cluster settings. `storage` connects all of this to the executor.
`views` has the replies that describe the shards to the command line.

At most one shard serves a slot, even if steps are repeated or arrive late.
"""
