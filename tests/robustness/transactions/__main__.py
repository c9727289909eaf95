"""Runs transactions on real nodes under faults, and checks that they are strictly serializable.

  python -m tests.robustness.transactions --seconds 1800 --seed 1        all kinds of faults, in turn
  python -m tests.robustness.transactions --only kill --only transfer    some kinds only

A failing run prints the anomalies. It keeps its directory, with the history of each wrong round and the
configuration, data and log of every node.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from tests.robustness.consistency.__main__ import is_run_good
from tests.robustness.transactions.stage import ListStage
from tests.support import long_run


def main() -> int:
    """Parse the command line and run. Return 1 if something is wrong."""
    parser = long_run.parser_of("tests.robustness.transactions", __doc__)
    parser.add_argument("--nodes", type=int, default=3, choices=(3, 5, 7))
    parser.add_argument(
        "--module",
        default="raftkv",
        help="program of each node, for example tests.robustness.consistency.broken_node",
    )
    return long_run.main(parser, _work)


def _work(options: argparse.Namespace, directory: Path) -> bool:
    stage = ListStage(directory, node_count=options.nodes, module=options.module, only=options.only)
    return is_run_good(stage, options, directory)


if __name__ == "__main__":
    sys.exit(main())
