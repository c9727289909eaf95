"""Tests of a node's performance counters."""
