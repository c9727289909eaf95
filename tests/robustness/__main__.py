"""Starts one of the long runs: `python -m tests.robustness chaos --seconds 1800 --seed 7`."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

NAMES = sorted(path.parent.name for path in Path(__file__).parent.glob("*/__main__.py"))

if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1] not in NAMES:
        sys.exit(f"usage: python -m tests.robustness {{{','.join(NAMES)}}} [--help] [options]")
    runpy.run_module(f"tests.robustness.{sys.argv.pop(1)}", run_name="__main__", alter_sys=True)
