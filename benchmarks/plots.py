"""Draws the first table with matplotlib: a panel for each workload, with a bar for each system."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from pathlib import Path

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks import report
from benchmarks.results import Results
from benchmarks.workload import Workload

_OUR_COLOUR = "#c8102e"
_OTHER_COLOUR = "#4477aa"
_PANEL_WIDTH_INCHES = 5.0
_PANEL_HEIGHT_INCHES = 1.6
#: Room for the figure beside the longest bar, relative to that bar.
_LABEL_ROOM = 1.3


def draw(results: Results, workloads: Sequence[Workload], path: Path) -> None:
    """Write an SVG. Text stays text, which makes the file smaller, and equal plots give equal files."""
    rows_count = math.ceil(len(workloads) / 2)
    figure = Figure(
        figsize=(2 * _PANEL_WIDTH_INCHES, rows_count * _PANEL_HEIGHT_INCHES), layout="constrained"
    )
    for number, workload in enumerate(workloads, 1):
        _paint(figure.add_subplot(rows_count, 2, number), results, workload)
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": path.stem}):
        figure.savefig(path, format="svg", metadata={"Date": None})


def _paint(axes: Axes, results: Results, workload: Workload) -> None:
    is_latency = workload.connections == 1
    lengths = []
    labels = []
    for system in results.systems:
        runs = results.of(system, workload.name)
        outcomes = [run.outcome for run in runs]
        if not runs:
            lengths.append(0.0)
            labels.append("-")
        elif is_latency:
            lengths.append(statistics.median(outcome.p50_ms for outcome in outcomes))
            labels.append(report.latencies(outcomes))
        else:
            lengths.append(statistics.median(outcome.per_second for outcome in outcomes))
            labels.append(report.rate_cell(runs))
    colours = [_OUR_COLOUR if system.startswith("raftkv") else _OTHER_COLOUR for system in results.systems]
    axes.bar_label(axes.barh(list(results.systems), lengths, color=colours), labels, padding=3, fontsize=9)
    unit = "ms: p50 / p99" if is_latency else "per second"
    axes.set_title(f"{workload.title}, {unit}", loc="left", fontsize=9, fontweight="bold")
    axes.set_xlim(0, max(lengths) * _LABEL_ROOM or 1)
    axes.set_xticks([])
    axes.tick_params(length=0, labelsize=9)
    axes.invert_yaxis()
    axes.spines[["top", "right", "bottom"]].set_visible(False)
