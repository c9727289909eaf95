"""Crashes of real processes while they write."""
