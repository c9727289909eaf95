"""Tests point-in-time recovery from an archive written under faults. Start with `scenarios.py`."""
