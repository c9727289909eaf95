"""Lowers the limits of a group, so that little data reaches them."""

from __future__ import annotations

import pytest

from raftkv.engine.group import proposer, removal


def remove_in_small_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have a slice remove 16 expired keys, and no entry more than 100."""
    monkeypatch.setattr(removal, "_SLICE_COUNT_MAX", 16)
    monkeypatch.setattr(removal, "CLEANUP_COUNT_MAX", 100)
    monkeypatch.setattr(proposer, "CLEANUP_COUNT_MAX", 100)
