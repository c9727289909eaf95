"""Manages the members: bootstraps a cluster, admits and removes nodes, decides which may connect.

An empty node asks the nodes in its setting `members` (`bootstrap`, with its rules in `bootstrap_protocol`).
If all are empty, they agree on a new cluster. Otherwise it asks their cluster (`join`), and `admission`
answers it. `changes` carries out an operator's requests. `address_book` knows where the members are, `peers`
decides who may connect, and `moves` records new addresses. `drain` decides when a member may stop, and
`upgrade` raises the cluster version. Raft's own rules for changing the voters are in `raft.reconfiguration`.
A node that is damaged or was removed (`removal`) waits for a new id in `repair`.
"""
