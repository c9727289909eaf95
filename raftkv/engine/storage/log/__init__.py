"""Stores the Raft log and the hard state.

Start with `protocols`, the interface that the engine uses. It has two implementations. `store` with
`group_log` is the default, in RocksDB. `pluggable` adapts any database that implements `LogStorage`, such as
`sqlite` and `MemoryLog`. `rows` is the byte format, and `integrity` tells a damaged log from one that a crash
has cut off.
"""
