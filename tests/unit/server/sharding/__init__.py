"""Tests of shards, with whole nodes on virtual time."""
