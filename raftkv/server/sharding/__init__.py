"""Spreads the keys over several Raft groups, the shards, and moves slots between them while clients work.

Terms:

* A *slot table* is what one shard stores about slots and shards. A node's *slot map* combines all tables.
* In a *move*, a source shard sends the rows of slots to a target shard, in batches called *pieces*. Near the
  end, the source *releases* the slots: it stops serving them.
* A *step* is an internal write with which a shard changes its sharding state.
* The *shared rows* hold the users and cluster settings.

Invariants:
* At most one shard serves a slot. A source stops serving it before the target begins, and never undoes that.
* A shard changes its slot table only through its own log, so a new leader continues any move.
* Only shard 1 changes the list of shards, the users and the cluster settings. The other shards copy them.
* A shard that was restored, or knows that it is outdated, serves nothing until it is repaired.

Start with `shards`, which connects the parts. `raftkv.server.sharding.state` has the rules without I/O.

`mover` sends slots, `receiver` takes them, and `reports` keeps the slot map current. They exchange `messages`
over `links`, and change their own shard through a `StepWriter`. `publisher` uses the same links for PUBLISH,
and `settings_sync` for users and settings. `redirects` sends clients to the owner of a slot, and `examiner`
notices that the shard is outdated or replaced. `commands` has CLUSTER and RAFT SHARD.

The core reaches this feature only through the protocols `ShardStorage` and `OtherShards`.
"""
