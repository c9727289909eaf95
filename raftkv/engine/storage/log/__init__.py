"""Stores the Raft log on disk."""
