"""Tests of `raftkv.cli.up`."""
