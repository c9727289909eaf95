"""Tests of `raftkv.cli.shard`."""
