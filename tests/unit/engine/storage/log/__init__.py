"""Tests of the Raft log on disk."""
