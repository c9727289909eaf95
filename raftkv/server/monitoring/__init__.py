"""Measures how fast a node works."""
