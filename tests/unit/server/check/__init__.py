"""Tests of `raftkv.server.check`."""
