"""Runs each storm of the workload `hostile` once."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from tests.robustness.hostile.arena import Arena, arena
from tests.robustness.hostile.run import STORMS, Storm

SEED = 7


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Arena]:
    """A cluster for all storms. Its replicas must be equal in the end."""
    with arena(tmp_path_factory.mktemp("hostile"), seed=SEED) as running:
        yield running


@pytest.mark.parametrize("storm", STORMS, ids=lambda storm: storm.__name__)
def test_the_cluster_is_unharmed_by(storm: Storm, place: Arena) -> None:
    """docs/reference/limits.md: attackers only lose their own connections, and memory use is limited."""
    storm(place, random.Random(SEED))
    place.check(storm.__name__)
