"""`raftkv shard`: initializes, rebalances, removes and repairs shards. `main` has the commands."""
