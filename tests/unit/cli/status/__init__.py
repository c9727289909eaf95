"""Tests of `raftkv.cli.status`."""
