"""Records the bank transfers and the queues of a run, and checks them. The clients are in `transactions`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from tests.consistency.figures import ANSWERED, REFUSED, UNCERTAIN

#: The outcome of a transaction whose watched keys have changed.
ABORTED = "aborted"


def sum_complaints(balances: Sequence[bytes | None]) -> list[str]:
    """Check the balances of all accounts. They start at 0 and may be negative."""
    total = sum(int(balance or 0) for balance in balances)
    return [f"the balances add up to {total} instead of 0: {balances}"] if total else []


@dataclass(slots=True)
class BankLedger:
    """The outcomes of all transfers."""

    #: (method, outcome) -> number of transfers.
    transfers: Counter[tuple[str, str]] = field(default_factory=Counter)
    audits_count: int = 0

    def complaints(self, method: str, done_count: int) -> list[str]:
        """Check the counter that each transfer increments. A lost or repeated transfer keeps the sum."""
        least = self.transfers[method, ANSWERED]
        most = least + self.transfers[method, UNCERTAIN]
        if least <= done_count <= most:
            return []
        return [f"{done_count} transfers by {method} were done instead of {least} to {most}"]

    def report(self, method: str) -> str:
        outcomes = (ANSWERED, UNCERTAIN, REFUSED, ABORTED)
        return ", ".join(f"{self.transfers[method, outcome]} {outcome}" for outcome in outcomes)


@dataclass(slots=True)
class QueueLedger:
    """The elements of one queue. Each is pushed only once."""

    #: Element -> outcome of its push.
    pushes: dict[bytes, str] = field(default_factory=dict)
    popped: list[bytes] = field(default_factory=list)
    #: Number of pops that may have lost an element: the connection broke, or the reply was UNKNOWN.
    uncertain_count: int = 0

    def complaints(self, left: Sequence[bytes]) -> list[str]:
        """Check the queue, given the elements that are left at the end."""
        found, lost = Counter([*self.popped, *left]), self._lost(left)
        wrong = {
            "found twice": [each for each, count in found.items() if count > 1],
            "never pushed": [each for each in found if self.pushes.get(each, REFUSED) == REFUSED],
            f"lost by {self.uncertain_count} uncertain pops": lost
            if len(lost) > self.uncertain_count
            else [],
        }
        return [f"{len(some)} elements were {text}: {some[:10]}" for text, some in wrong.items() if some]

    def report(self, left: Sequence[bytes]) -> str:
        counts = Counter(self.pushes.values())
        pushes = ", ".join(f"{counts[outcome]} {outcome}" for outcome in (ANSWERED, UNCERTAIN, REFUSED))
        return (
            f"pushes {pushes}; {len(self.popped)} popped, {len(left)} left, "
            f"{len(self._lost(left))} lost of {self.uncertain_count} allowed"
        )

    def _lost(self, left: Sequence[bytes]) -> list[bytes]:
        found = {*self.popped, *left}
        return [each for each, outcome in self.pushes.items() if outcome == ANSWERED and each not in found]
