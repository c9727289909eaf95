"""Manages the members: bootstraps a cluster, admits and removes nodes, decides which may connect.

A node gets into a cluster in one of two ways. The initial members agree on a new cluster (`bootstrap`, with
its rules in `bootstrap_protocol`). Every later node asks a running cluster (`join`), and `admission` answers
it; start there. `changes` carries out an operator's requests, `address_book` knows where the members are, and
`upgrade` raises the cluster version. Raft's own rules for changing the voters are in `raft.reconfiguration`.
"""
