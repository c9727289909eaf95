"""Tests of `raftkv.engine`."""
