"""The Redis-specific part of `raftkv check`, which verifies the rows in a stopped node's state.

Start with `check_rows` in `rows`, which reads every row once and compares it with `keyspace.layout`.
`btree` follows each collection from its key to its pages. The engine checks the log and the directory.

Invariant: the check is read-only. It reports corruption but never repairs it.
"""
