"""Tests of `raftkv.cli.offline`."""
