"""Restores random moments from an archive that was written under faults. Start with `scenarios.py`."""
