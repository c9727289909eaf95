"""Tests of restoring, verifying, exporting and importing an archive."""
