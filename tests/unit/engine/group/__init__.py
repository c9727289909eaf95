"""Tests of a Raft group."""
