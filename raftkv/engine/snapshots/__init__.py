"""Sends snapshots to followers that are too far behind the log, and to backup clients (Raft §7).

Start with `messages`, which describes the protocol: the leader offers a list of files, and the follower
requests the chunks it is missing. `sender` and `receiver` are the two ends. `manager` connects both to a Raft
group and installs received snapshots. `backups` runs a sender for a client. The files themselves are handled
by `storage.state`.
"""
