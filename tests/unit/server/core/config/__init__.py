"""Tests of a node's settings."""
