"""Tests of `raftkv.engine.offline`."""
