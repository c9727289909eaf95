"""Checks, backup, restore and recovery of the data directories of stopped nodes."""
