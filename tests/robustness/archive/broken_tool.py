"""The command line with one broken rule. It takes the rule's name, and then the arguments of `raftkv`."""

from __future__ import annotations

import sys

import pytest

from raftkv.cli.archive.history import Period, Position
from raftkv.cli.backup.copier import Copier
from raftkv.cli.main import main
from raftkv.engine.storage.overlay import Overlay
from tests.support.broken_rules import edited, replaced, returning, wrapped

RULES = {
    # The copier continues the archive without comparing its last entry with the node's.
    "any_history": returning(Position, "is_at", True),
    # The archive may end with the empty entry of a new leader.
    "any_last_entry": edited(
        Copier._copy_from, "last.kind is not COMMAND\n        while segment", "False\n        while False"
    ),
    # A moment in a gap gets the last state before the gap.
    "no_gaps": replaced(Period, "has", lambda period, target: target.distance_to(period.first) <= 0),
    # The replay omits the changes of long rows.
    "no_splices": wrapped(
        Overlay, "layer_from", lambda real, overlay, ranges, puts, _: real(overlay, ranges, puts, ())
    ),
}

if __name__ == "__main__":
    RULES[sys.argv.pop(1)](pytest.MonkeyPatch())
    main()
