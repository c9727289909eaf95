"""Connects a broken rule with the scenario or seeds that show it, and the property that must detect it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from tests.simulation.raft.process import Process
from tests.simulation.raft.properties import Property, Violation
from tests.simulation.raft.run import RunSpec, run
from tests.simulation.raft.scenarios.scenario import Scenario

BreakRule = Callable[[pytest.MonkeyPatch], type[Process]]


@dataclass(frozen=True, slots=True)
class ByScenario:
    """A broken rule, the scenario that shows it, and the property that must detect it."""

    break_rule: BreakRule
    scenario: Scenario
    #: None if the cluster must fail to recover.
    caught_by: type[Property] | None

    @property
    def name(self) -> str:
        return f"{self.break_rule.__name__}-{self.scenario.name}"

    def require_caught(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Play the scenario with the broken rule. Fail unless the property detects it."""
        with pytest.raises(Violation) as caught:
            self.scenario.play(self.break_rule(monkeypatch))
        assert caught.value.property_class is self.caught_by


@dataclass(frozen=True, slots=True)
class BySeeds:
    """A broken rule that random runs show within `seeds` seeds, about three times as many as needed."""

    break_rule: BreakRule
    #: None if the cluster must fail to recover.
    caught_by: type[Property] | None
    seeds: int = 60
    node_count: int = 3
    steps: int = 5_000
    #: A key of `profile.PROFILES`.
    profile: str = "rough"

    @property
    def name(self) -> str:
        return self.break_rule.__name__

    def require_caught(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Run the seeds with the broken rule. Fail unless the property detects it in one of them."""
        process_class = self.break_rule(monkeypatch)
        results = []
        for seed in range(1, self.seeds + 1):
            spec = RunSpec(seed, self.node_count, self.steps, self.profile)
            result = run(spec, process_class=process_class, trace_lines_max=0)
            if result.is_violation_of(self.caught_by):
                return
            results.append(result.violated or result.failure)
        pytest.fail(f"{self.caught_by} caught nothing in {self.seeds} seeds; there was {results}")
