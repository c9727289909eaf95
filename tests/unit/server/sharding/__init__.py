"""Tests of shards, with complete nodes on virtual time."""
