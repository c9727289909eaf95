"""Tests of `raftkv.cli.archive`, on directories."""
