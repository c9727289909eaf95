"""Backs up a running cluster to an archive, and restores it. Nothing here prints.

Backup starts in `agent`, which runs a `copier` for each shard. `source` talks to the nodes, and `archive` has
the stored format. A restore selects a restore point in `moments`, builds its state in `replay`, and makes a
data directory in `restore`. `first_start` does that before the first start of a node.
"""
