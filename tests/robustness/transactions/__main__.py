"""Runs transactions on real nodes under faults, and checks that they are strictly serializable.

  python -m tests.robustness.transactions --seconds 1800 --seed 1        all kinds of faults, in turn
  python -m tests.robustness.transactions --only kill --only transfer    some kinds only
  python -m tests.robustness.transactions --shards 3                     aim faults at moving slots

A failing run prints the anomalies. It keeps its directory, with the history of each wrong round and the
configuration, data and log of every node.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial
from pathlib import Path

from tests.robustness.consistency.__main__ import add_cluster_options, is_run_good
from tests.robustness.transactions.stage import ListStage, ShardedListStage
from tests.support import long_run


def main() -> int:
    """Parse the command line and run. Return 1 if something is wrong."""
    parser = long_run.parser_of("tests.robustness.transactions", __doc__)
    add_cluster_options(parser)
    return long_run.main(parser, _work)


def _work(options: argparse.Namespace, directory: Path) -> bool:
    kind = partial(ShardedListStage, shards_count=options.shards) if options.shards else ListStage
    stage = kind(directory, node_count=options.nodes, module=options.module, only=options.only)
    return is_run_good(stage, options, directory)


if __name__ == "__main__":
    sys.exit(main())
