"""Runs one Raft group on this node: proposes clients' commands, applies committed entries, sends replies."""
