"""Connects a node to the other shards, and moves slots to them. `server.slots` has the rules without I/O.

Start with `shards`, which connects the parts. `mover` sends slots, `receiver` takes them, and `reports` keeps
the map current. They exchange `messages` over `links`, and change their own shard through a `StepWriter`.
`publisher` uses the same links for the messages of PUBLISH, and `settings_sync` for users and settings.
`examiner` notices that the shard is outdated or replaced.
"""
