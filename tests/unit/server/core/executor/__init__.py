"""Tests of the state machine: batches, expiry, undo."""
