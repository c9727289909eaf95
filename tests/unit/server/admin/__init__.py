"""Tests of commands about a node and its cluster."""
