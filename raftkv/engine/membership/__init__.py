"""Manages cluster membership: bootstrap, adding and removing nodes, and which peers may connect.

An empty node polls the nodes in its `members` setting (`bootstrap`, with the rules in `bootstrap_protocol`).
If all are empty, they agree on a new cluster. Otherwise it sends a request (`join`), which `admission`
handles. `changes` runs operator requests. `address_book` tracks member addresses, `peers` decides which nodes
may connect, and `moves` records address changes. `drain` decides when a member is safe to stop, and `upgrade`
raises the cluster version. Raft's own rules for changing the voters are in `raft.reconfiguration`. A node
with a corrupt log, or one that was removed (`removal`), waits for a new id in `rejoin`.
"""
