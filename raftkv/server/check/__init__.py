"""The part of `raftkv check` that knows Redis: it verifies the rows in the state of a stopped node.

Start with `check_rows` in `rows`, which reads every row once and compares it with `keyspace.layout`.
`btree` follows each collection from its key to its pages. The engine checks the log and the directory.

Invariant: the check only reads. It reports damage, and repairs nothing.
"""
