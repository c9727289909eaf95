"""Mutants of the outcomes that the library reports to its callers."""

from __future__ import annotations

from raftkv.replica.client import Client
from tests.mutants.mutant import Mutant, edited

MUTANTS = [
    Mutant(
        "failed_retry_settles_all_attempts",
        edited(Client._request, "reply.startswith(FAILURE)", "False"),
        killed_by="simulation/test_library.py::test_failed_retry_leaves_the_outcome_unknown",
    ),
    Mutant(
        "once_is_retried_until_its_key_expires",
        edited(Client._submit, "retention_ms - delay_ms", "retention_ms"),
        killed_by="simulation/test_library.py::test_delayed_attempt_does_not_outlast_the_key_of_its_retry",
    ),
]
