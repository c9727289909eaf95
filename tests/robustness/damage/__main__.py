"""Damages a file of one node in each round, and checks that the damage stays on that node.

  python -m tests.robustness.damage --rounds 200 --seed 1
  python -m tests.robustness.damage --only running --files "state*/*.sst"
  python -m tests.robustness.damage --rounds 200 --module tests.robustness.damage.unverified_node    must fail
  python -m tests.robustness.damage --rounds 200 --module tests.robustness.damage.unmarked_node      must fail

The seed decides the plan of each round. The names and sizes of the files also depend on the timing.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections import Counter
from pathlib import Path

from tests.robustness.damage.clients import Clients
from tests.robustness.damage.rounds import FILES, SCENARIOS, SETTINGS, Round
from tests.support import long_run
from tests.support.cluster import Cluster
from tests.support.file_damage import KINDS


def main() -> int:
    """Parse the command line and run. Return 1 if something is wrong."""
    parser = long_run.parser_of("tests.robustness.damage", __doc__, SCENARIOS)
    parser.add_argument("--rounds", type=int, help="number of rounds, instead of --seconds")
    parser.add_argument("--files", action="append", help="damage files that match this pattern; repeatable")
    parser.add_argument("--damage", choices=KINDS, help="use only this kind of damage")
    parser.add_argument("--module", default="raftkv", help="program of each node, and of the backups")
    return long_run.main(parser, _work)


def _work(options: argparse.Namespace, directory: Path) -> bool:
    scenarios = options.only or SCENARIOS
    outcomes = Counter[str]()
    backups = Counter[str]()
    with Cluster(directory, settings=SETTINGS, module=options.module) as cluster:
        spare = Cluster(directory / "restored", node_count=1)
        clients = Clients(cluster.nodes)
        clients.fill(cluster.start_and_wait())
        deadline = time.monotonic() + options.seconds
        while outcomes.total() < options.rounds if options.rounds else time.monotonic() < deadline:
            number = outcomes.total() + 1
            source = random.Random(f"{options.seed} {number}")
            pattern = source.choice(options.files or FILES)
            kind = options.damage or source.choice(KINDS)
            this_round = Round(number, cluster, spare, clients, source, pattern=pattern, kind=kind)
            outcome = this_round.run(scenarios[number % len(scenarios)])
            long_run.say(f"  {outcome}")
            outcomes[outcome] += 1
            backups += this_round.backups
    long_run.say(
        f"rounds: {dict(outcomes)}; backups: {dict(backups)}; {clients.checked_count} replies checked"
    )
    return True


if __name__ == "__main__":
    sys.exit(main())
