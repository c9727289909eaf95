"""Tests of a node's checks of its disk, clock, event loop and data."""
