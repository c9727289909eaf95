"""Tests of `raftkv.backup`."""
