"""Runs real nodes under faults with real clients, and checks that all replies are linearizable.

  python -m tests.robustness.consistency --seconds 3600 --seed 1             run for this time
  python -m tests.robustness.consistency --only "stop each" --only replace   use only some kinds of faults
  python -m tests.robustness.consistency --shards 3                          aim faults at moving slots
  python -m tests.robustness.consistency --history history.jsonl             check and draw a recorded history

A failing run keeps its directory, with the configuration, data and log of every node, the seed, the history,
and a picture of the operations that contradict each other.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from functools import partial
from pathlib import Path

from tests.robustness.consistency.checker import check
from tests.robustness.consistency.history import History
from tests.robustness.consistency.run import Finding, Run
from tests.robustness.consistency.sharded_stage import ShardedStage
from tests.robustness.consistency.stage import Loopback, Stage
from tests.support import long_run
from tests.support.long_run import say


def main() -> int:
    """Parse the command line and run. Return 1 if something is wrong."""
    parser = long_run.parser_of("tests.robustness.consistency", __doc__)
    add_cluster_options(parser)
    parser.add_argument("--history", type=Path, help="only check and draw this file")
    return long_run.main(parser, _work)


def add_cluster_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--nodes", type=int, default=3, choices=(3, 5, 7), help="nodes of each Raft group")
    parser.add_argument("--shards", type=int, choices=range(2, 6), help="move slots between so many shards")
    parser.add_argument(
        "--module",
        default="raftkv",
        help="program of each node, for example tests.robustness.consistency.broken_node",
    )


def _work(options: argparse.Namespace, directory: Path) -> bool:
    if options.history is not None:
        return _is_file_good(options.history, directory)
    kind = partial(ShardedStage, shards_count=options.shards) if options.shards else Loopback
    stage = kind(directory, node_count=options.nodes, module=options.module, only=options.only)
    return is_run_good(stage, options, directory)


def is_run_good(stage: Stage, options: argparse.Namespace, directory: Path) -> bool:
    """Run, and print the result. Write everything that is wrong into the directory."""
    result = asyncio.run(Run(stage, seed=options.seed, seconds=options.seconds, say=say).run())
    say(str(result))
    if not result.is_good:
        say("\n".join(f"written: {path}" for path in result.write(directory / "found")))
    return result.is_good


def _is_file_good(path: Path, directory: Path) -> bool:
    history = History.read(path)
    finding = Finding(history, check(history.operations))
    say(f"{len(history.operations)} operations, {len(finding.violations)} violations")
    say("\n".join(map(str, finding.violations)))
    if finding.violations:
        say("\n".join(f"written: {each}" for each in finding.write(directory)))
    return not finding.violations


if __name__ == "__main__":
    sys.exit(main())
