"""Runs nodes on five hosts in network namespaces, with all kinds of faults, and checks every reply.

  python -m tests.robustness.chaos --seconds 1800 --seed 7                all kinds, in turn
  python -m tests.robustness.chaos --only cut --only "full disk"           some kinds only
  python -m tests.robustness.chaos --minority-only                         faults never affect a majority

The seed decides what clients send and which faults there are. The timing depends on the machine. A failing
run keeps its directory, with the seed, the histories, a picture of them, and the log and data of each node.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from tests.robustness.chaos.stage import HostsStage
from tests.robustness.consistency.__main__ import is_run_good
from tests.support import long_run


def main() -> int:
    """Parse the command line and run. Return 1 if something is wrong."""
    parser = long_run.parser_of("tests.robustness.chaos", __doc__)
    parser.add_argument("--nodes", type=int, default=5, choices=(3, 5, 7))
    parser.add_argument("--minority-only", action="store_true")
    parser.add_argument(
        "--module",
        default="raftkv",
        help="program of each node, for example tests.robustness.consistency.broken_node",
    )
    return long_run.main(parser, _work, is_isolated=True)


def _work(options: argparse.Namespace, directory: Path) -> bool:
    stage = HostsStage(
        directory,
        node_count=options.nodes,
        module=options.module,
        only=options.only,
        is_minority_only=options.minority_only,
    )
    return is_run_good(stage, options, directory)


if __name__ == "__main__":
    sys.exit(main())
