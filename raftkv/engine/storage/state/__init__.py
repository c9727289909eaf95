"""Stores the state machine's rows on disk, and creates, receives and installs snapshots of them.

Start with `store.KvStore`, the rows in RocksDB. `parts` splits the large ones.

A snapshot is a set of the store's files with a `manifest`. `snapshots` creates one, `incoming` receives one,
and `installs` makes it the current state. At startup, `recovery` checks that the log is consistent with the
state. `engine.snapshots` transfers files between nodes.

`verify` detects corrupt blocks, `corruption` records them, and `storage.resync` describes the recovery.
"""
