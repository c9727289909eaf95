"""Collects the problems that a check of a data directory finds, up to a limit for each part."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from raftkv.engine.system import real_paths

#: For each part, further findings are only counted: one flipped byte can damage 10,000 rows.
FINDINGS_MAX = 20

#: Progress callback: (part, number done, total number). The total is an estimate, 0 if it is unknown.
OnProgress = Callable[[str, int, int], None]


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem: the part of the data directory that has it, and a text for the operator."""

    #: FORMAT, IDENTITY, STATE, log, state or incoming.
    part: str
    text: str


class Findings:
    """Collects the problems of one check. Keeps FINDINGS_MAX for each part, and counts the rest."""

    def __init__(self) -> None:
        self._kept: list[Finding] = []
        self._counts: Counter[str] = Counter()

    def add(self, part: str, text: str) -> None:
        """Record a problem. `part` is as in `Finding`."""
        self._counts[part] += 1
        if self._counts[part] <= FINDINGS_MAX:
            self._kept.append(Finding(part, real_paths(text)))

    def has(self, part: str) -> bool:
        """True if a problem was found in this part."""
        return part in self._counts

    def all(self) -> list[Finding]:
        """Return the findings, with one line for each part that has more than the limit."""
        more = [
            Finding(part, f"and {count - FINDINGS_MAX} more")
            for part, count in self._counts.items()
            if count > FINDINGS_MAX
        ]
        return self._kept + more
