"""Stores the rows of the state machine on disk, and makes, receives and installs snapshots of them.

Start with `store.KvStore`, the rows in RocksDB. A snapshot is a set of its files with a `manifest`.
`snapshots` makes one, `incoming` receives one, and `installs` makes it the current state. At a start,
`recovery` checks that the log continues after the state. `engine.snapshots` moves the files between nodes.

`verify` finds damaged blocks, `corruption` remembers them, and `storage.healing` describes the recovery.
"""
