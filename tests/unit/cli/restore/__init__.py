"""Tests of `raftkv.cli.restore`."""
