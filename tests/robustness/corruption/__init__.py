"""Tests that file corruption on one node does not spread to other nodes."""
