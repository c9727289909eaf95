"""Sends snapshots of the state to followers that lack too much of the log, and to backup clients (Raft §7).

Start with `messages`, which draws the protocol: the leader offers a list of files, and the follower requests
the chunks that it lacks. `sender` and `receiver` are the two ends. `manager` connects both to a Raft group,
and installs what was received. `backups` runs a sender for a client. The files themselves are handled by
`storage.state`.
"""
