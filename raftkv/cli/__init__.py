"""The `raftkv` command line. Start with `main`, which defines the commands and their exit codes.

`status`, `member`, `leader` and `backup` talk to running nodes through `client`, over the Redis protocol.
`inspect` and `recover` work on the data directory of a stopped node. `up` runs a cluster on one machine.
`transfer` moves data from and to Redis.
"""
