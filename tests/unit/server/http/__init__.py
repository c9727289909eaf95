"""Tests of `raftkv.server.http`."""
