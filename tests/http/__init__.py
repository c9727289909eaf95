"""Tests of `raftkv.http`."""
