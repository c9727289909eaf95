"""Tests of commands on keys and their values."""
