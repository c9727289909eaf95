"""Archives a cluster under faults, and checks that random moments restore to exactly their rows.

  python -m tests.robustness.archive --seconds 600
  python -m tests.robustness.archive --only faults --shards 3
  python -m tests.robustness.archive --only reverted --broken any_history    must fail

The scenario `faults` needs the program `weed` (SeaweedFS). Only that scenario uses shards.
"""

from __future__ import annotations

import argparse
import random
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.robustness.archive.scenarios import SCENARIOS
from tests.robustness.archive.stage import Plan, Stage
from tests.support import long_run


def main() -> int:
    """Parse the command line and run. Return 1 if something is wrong."""
    parser = long_run.parser_of("tests.robustness.archive", __doc__, list(SCENARIOS))
    parser.add_argument("--moments", type=int, default=50, help="restores per scenario (default 50)")
    parser.add_argument("--shards", type=int, default=1, help="number of shards, between which slots move")
    parser.add_argument("--broken", default="", help="the rule that the tools break; see broken_tool.py")
    lacks_server = "faults" in (parser.parse_args().only or SCENARIOS) and not shutil.which("weed")
    return long_run.main(parser, _work, obstacle=lambda: "needs the program weed" if lacks_server else "")


def _work(options: argparse.Namespace, directory: Path) -> bool:
    plan = Plan(options.seconds, options.moments, options.shards, options.broken)
    for name in options.only or SCENARIOS:
        source = random.Random(f"{options.seed} {name}")
        with ExitStack() as stack:
            stage = Stage(stack, directory.absolute() / name, plan, source, is_full=name == "faults")
            SCENARIOS[name](stage)
        long_run.say(f"{name}: {dict(stage.counts)}")
    return True


if __name__ == "__main__":
    sys.exit(main())
