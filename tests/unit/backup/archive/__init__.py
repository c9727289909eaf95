"""Tests of `raftkv.backup.archive`, on directories."""
