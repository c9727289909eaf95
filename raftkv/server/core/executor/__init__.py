"""The server's state machine: runs commands on the leader, and stores the rows of entries on every node.

Start with `Executor` in `executor`. A write goes from there to `runner`, which enforces the limits, and to
`calls`, which calls its handler. `transactions` runs several commands as one, and `answers` encodes the
replies that the log carries to other nodes. `interfaces` has the context of the running request, and the
protocols through which the executor runs scripts. `script_calls` records them for tracking and MONITOR.
`cluster_settings` stores cluster-wide CONFIG SET changes. `eviction` keeps the data within `maxmemory`,
and `used_keys` reports which keys are read on the other nodes.

The group reaches the clients through `callbacks`. It sends the replies to writes, which `write_times`
measures, and passes each confirmed `waiting_read` to `reads`. `long_reads` runs incremental reads such as
KEYS. While the disk is slow, `prefetch` finds the rows that waiting commands will need.

Invariants: only the leader runs write handlers, and followers store the resulting rows. The leader writes to
its *uncommitted state*, which includes entries that are not committed yet. Reads use the *stored state*,
which has only committed entries. No result of a write reaches a client before its log entry is stored.
"""
