"""Reads and writes archives: the snapshots and logs of clusters, in a directory or in object storage.

Start with `archive`, which shows the layout. `cluster` reads and writes the folder of one Raft group, and
`history` tells from the names in that folder which moments can be restored. `segments` encodes log entries,
`objects` adds checksums and encryption, and `stores` holds the bytes. `pruning` deletes old objects under
one of the `locks`, and `listing` is `raftkv backup list`. All calls block, and any thread may make them.
"""
