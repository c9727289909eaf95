"""Tests real nodes on disks that lose unsynced data."""
