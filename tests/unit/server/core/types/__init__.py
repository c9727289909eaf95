"""Tests of `raftkv.server.core.types`."""
