"""Tests of `raftkv.admin`."""
