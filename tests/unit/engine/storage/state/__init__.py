"""Tests of the state on disk and of its snapshots."""
