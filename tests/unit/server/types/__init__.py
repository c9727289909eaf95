"""Tests of `raftkv.server.types`."""
