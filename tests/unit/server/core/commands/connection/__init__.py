"""Tests of commands about a client's connection."""
