"""Tests of `raftkv.cli.member`."""
