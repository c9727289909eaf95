"""Administers a running cluster over the Redis protocol: its status, members and shards.

Start with `cluster`, the client that finds a group's leader or any of its nodes. `raftkv.backup` and
`raftkv.migrate` use it too. These three packages return values, raise `AdminError`, and report progress to a
`Reporter`. Only `raftkv.cli` prints.
"""
