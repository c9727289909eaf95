"""Skips tests that need namespaces on machines without them."""

from __future__ import annotations

import os

import pytest

from tests.robustness.chaos.isolation import reason_against


@pytest.fixture
def namespaces() -> None:
    reason = reason_against()
    if reason and os.environ.get("CI") and os.geteuid() == 0:
        pytest.fail(f"{reason}, which CI must have", pytrace=False)
    if reason:
        pytest.skip(reason)
