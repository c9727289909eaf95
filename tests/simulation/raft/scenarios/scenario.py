"""The data type of a directed scenario."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from tests.simulation.raft.process import Process
from tests.simulation.raft.profile import Profile
from tests.simulation.raft.stage import Stage


@dataclass(frozen=True, slots=True)
class Scenario:
    """A script with the parameters of its stage."""

    script: Callable[[Stage], None]
    node_count: int = 3
    make_profile: Callable[[], Profile] = Profile

    @property
    def name(self) -> str:
        return self.script.__name__

    def play(self, process_class: type[Process] = Process) -> Stage:
        """Play the scenario with processes of this class. Raises Violation if a property does not hold."""
        stage = Stage(self.node_count, process_class=process_class, profile=self.make_profile())
        self.script(stage)
        return stage
