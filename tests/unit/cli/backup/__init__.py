"""Tests of `raftkv.cli.backup`."""
