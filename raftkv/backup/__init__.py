"""`raftkv backup`: copies a running cluster into an archive.

Start with `main`, which runs a `copier` for each shard. `source` talks to the nodes.
"""
