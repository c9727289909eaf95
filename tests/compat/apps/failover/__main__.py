"""Prints the fault table in Markdown. Progress and the evidence for each anomaly go to standard error."""

from __future__ import annotations

import argparse
import itertools
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from tests.compat.apps.failover.counts import Anomaly, Outcome
from tests.compat.apps.failover.deployments import DOWN_AFTER_MS
from tests.compat.apps.failover.experiment import FAULTS, SETUPS, TABLE_FAULTS, Experiment
from tests.compat.apps.failover.workloads import CLUSTER_ORDERS, QUEUES, REDIS_PY_WORKLOADS
from tests.robustness.chaos.isolation import unavailable_reason

Outcomes = dict[str, Outcome]


def anomaly_cells(outcomes: Outcomes) -> dict[str, str]:
    """Return the text for each column. The redis-py clients of the standalone port are summed."""
    cells = {}
    for anomaly in Anomaly:
        counts = {name: outcome.anomalies.get(anomaly, 0) for name, outcome in outcomes.items()}
        parts = [
            f"{count} {name}" for name, count in counts.items() if count and name not in REDIS_PY_WORKLOADS
        ]
        if total := sum(counts[name] for name in REDIS_PY_WORKLOADS):
            parts.insert(0, str(total))
        cells[anomaly.value] = ", ".join(parts) or "0"
    return cells


def pause_cells(outcomes: Outcomes) -> dict[str, str]:
    """Return the longest pause and the slowest call of each library, in seconds."""
    libraries = {"redis-py": [outcomes[name] for name in REDIS_PY_WORKLOADS]}
    libraries |= {name: [outcome] for name, outcome in outcomes.items() if name not in REDIS_PY_WORKLOADS}
    cells = {"redis-py": "", CLUSTER_ORDERS: "n/a"}
    for library, group in libraries.items():
        pause_s = max(each.pause_s for each in group)
        slowest_call_s = max(each.slowest_call_s for each in group)
        suffix = "" if all(each.has_recovered for each in group) else ", stuck"
        cells[library] = f"{pause_s:.1f} ({slowest_call_s:.1f}){suffix}"
    return cells


def print_table(results: dict[Experiment, Outcomes], cells_of: Callable[[Outcomes], dict[str, str]]) -> None:
    def print_row(cells: Iterable[str]) -> None:
        print(f"| {' | '.join(cells)} |")

    previous_fault = None
    for experiment, outcomes in results.items():
        cells = cells_of(outcomes)
        if previous_fault is None:
            print_row(["Fault", "Setup", *cells])
            print("|---" * (2 + len(cells)) + "|")
        title = "" if experiment.fault == previous_fault else f"**{experiment.fault.title}**"
        print_row([title, experiment.setup.title, *cells.values()])
        previous_fault = experiment.fault


def report_progress(outcomes: Outcomes) -> None:
    for name, outcome in outcomes.items():
        found = "".join(f"; {anomaly}: {count}" for anomaly, count in outcome.anomalies.items() if count)
        summary = f"  {name}: {outcome.acknowledged} calls, pause of {outcome.pause_s:.1f} s{found}"
        print(summary, *outcome.notes, sep="\n    ", file=sys.stderr)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--setup", nargs="+", choices=SETUPS, default=list(SETUPS), help="servers and connection modes")
    add("--fault", nargs="+", choices=FAULTS, default=list(TABLE_FAULTS), help="faults to inject")
    add("--queue", nargs="*", choices=QUEUES, default=Experiment.queues, help="job queues to run")
    add("--rate", type=float, default=Experiment.jobs_per_second, help="jobs per second for each queue")
    add("--patience", type=float, default=Experiment.patience_s, help="seconds until a call counts as hung")
    add("--keep", type=Path, metavar="DIRECTORY", help="keep the logs and data in this new directory")
    options = parser.parse_args()
    if missing := [tool for tool in ("nft", "node", "sidekiq", "redis-server") if not shutil.which(tool)]:
        parser.error(f"needs {', '.join(missing)}; `.ci/run fault-table` installs all tools")
    if reason := unavailable_reason():
        parser.error(reason)
    return options


def main() -> None:
    options = parse_options()
    rows = [
        (fault, setup)
        for fault, setup in itertools.product(options.fault, options.setup)
        if SETUPS[setup].is_leader_hit or not FAULTS[fault].restart_count  # restarts include the followers
    ]
    began = time.monotonic()
    results = {}
    for number, (fault, setup) in enumerate(rows, 1):
        print(f"[{number}/{len(rows)}, {time.monotonic() - began:.0f} s] {fault}, {setup}", file=sys.stderr)
        experiment = Experiment(
            SETUPS[setup], FAULTS[fault], tuple(options.queue), options.rate, options.patience
        )
        with tempfile.TemporaryDirectory() as temporary:
            directory = Path(options.keep or temporary, f"{fault}-{setup}").absolute()
            directory.mkdir(parents=True)
            results[experiment] = experiment.run(directory)
        report_progress(results[experiment])
    print_table(results, anomaly_cells)
    print(f"\nRedis Sentinel has `down-after-milliseconds {DOWN_AFTER_MS}`. Its default is 30000.")
    print("\nThe longest pause (and the slowest call), in seconds:\n")
    print_table(results, pause_cells)


if __name__ == "__main__":
    main()
