"""Tests of the storage layer: the log, the state, the data directory."""
