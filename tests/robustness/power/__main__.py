"""Cuts the power of real nodes during transactions, and checks that no acknowledged write is lost.

  python -m tests.robustness.power --seconds 1800 --seed 1               losses of power, and kills
  python -m tests.robustness.power --only power --only cut               other kinds of faults
  python -m tests.robustness.power --module tests.robustness.power.unsynced_node    must fail

Each node has an ext4 file system on a loop device, which needs root. A failing run keeps the disk of each
node as `disk.img`, for `mount -o loop`.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from tests.robustness.consistency.__main__ import is_run_good
from tests.robustness.power.stage import PowerStage, reason_against
from tests.support import long_run

#: After a kill, a node finds data that was never synced. It must not rely on that when the power fails.
_KINDS = ("power", "kill")


def main() -> int:
    """Parse the command line and run. Return 1 if something is wrong, 77 if this machine can't run it."""
    parser = long_run.parser_of("tests.robustness.power", __doc__)
    parser.add_argument("--nodes", type=int, default=3, choices=(3, 5, 7))
    parser.add_argument("--module", default="raftkv", help="program of each node")
    return long_run.main(parser, _work, is_isolated=True, obstacle=reason_against)


def _work(options: argparse.Namespace, directory: Path) -> bool:
    only = options.only or _KINDS
    stage = PowerStage(directory, node_count=options.nodes, module=options.module, only=only)
    return is_run_good(stage, options, directory)


if __name__ == "__main__":
    sys.exit(main())
