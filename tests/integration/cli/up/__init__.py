"""Tests of `raftkv up`."""
