"""Runs transactions on real nodes under faults, and checks that they are strictly serializable.

  python -m tests.transactions --seconds 1800 --seed 1        all kinds of faults, in turn
  python -m tests.transactions --only kill --only transfer    some kinds only

A failing run prints the anomalies. It keeps its directory, with the history of each wrong round and the
configuration, data and log of every node.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from tests import soak
from tests.consistency.__main__ import is_run_good
from tests.transactions.stage import ListStage


def main() -> int:
    """Parse the command line and run. Return 1 if something is wrong."""
    parser = soak.parser_of("tests.transactions", __doc__)
    parser.add_argument("--nodes", type=int, default=3, choices=(3, 5, 7))
    parser.add_argument(
        "--module", default="raftkv", help="program of each node, for example tests.consistency.broken_node"
    )
    return soak.main(parser, _work)


def _work(options: argparse.Namespace, directory: Path) -> bool:
    stage = ListStage(directory, node_count=options.nodes, module=options.module, only=options.only)
    return is_run_good(stage, options, directory)


if __name__ == "__main__":
    sys.exit(main())
