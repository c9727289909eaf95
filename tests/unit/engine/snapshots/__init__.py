"""Tests of snapshot transfers and backups."""
