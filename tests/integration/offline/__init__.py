"""Tests of commands on the data directories of stopped nodes."""
