"""Whole nodes without processes. The test controls clock, event loop, disks and network."""
