"""The `raftkv` command line. Start with `main`, which defines the commands and their exit codes.

`status`, `member`, `shard` and `backup` talk to running nodes through `client`, over the Redis protocol.
`offline` works on the data directory of a stopped node. `up` runs a cluster on one machine. `transfer` moves
data from and to Redis. `archive` is the format of backups, and `restore` replays them. `options` has the
options that the commands share.
"""
