"""Initializes, rebalances, removes and repairs shards. `raftkv.cli.shard` defines the commands."""
