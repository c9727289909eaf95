"""Formats the results as named Markdown parts, and publishes them in the README and the documentation.

A page marks where a part belongs like this:

    <!-- benchmarks: applications -->
    ...
    <!-- end -->
"""

import math
import re
import statistics
import sys
import textwrap
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from rich.console import Console
from rich.markdown import Markdown

from benchmarks import scaling
from benchmarks.results import ManyKeys, Outcome, Results, Run, ShardsRun
from benchmarks.workload import APPLICATION_MIX, SECTIONS, VALUE_BYTES, WORKLOADS, Workload
from tests.support.processes.cluster import CHECKOUT

PERFORMANCE_PAGE = CHECKOUT / "docs/internals/performance.md"
PAGES = (CHECKOUT / "README.md", PERFORMANCE_PAGE)
#: The chart of the `applications` part.
PLOT = PERFORMANCE_PAGE.with_name("bench.svg")
REGION = re.compile(r"(<!-- benchmarks: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)

#: Clients that use this fraction of a core may be the bottleneck, because they share cores with the servers.
_CLIENTS_BUSY_CORES = 0.8
_BUSY_NOTE = "† The clients used most of a core or more, and may have been the bottleneck."
_UNCOUNTED_NOTE = "Disk writes are unavailable: the kernel does not count them here, for example on tmpfs."
EMPTY = "-"
_LINE_LENGTH = 120
#: A note from `describe_setup`, which may be hidden in a comment.
_SETUP = re.compile(r"(?:<!-- )?(Measured\s[^|]*?Environment:.*?\.)(?: -->)?$", re.DOTALL | re.MULTILINE)

#: The rows of the README's short table. All are from one run, because the machine's speed varies.
_SHORT_WORKLOADS = ("mix", "bullmq", "set", "get", "alone")


def parts_of(results: Results) -> dict[str, str]:
    """Return the text of each part that has results, by its name."""
    parts: dict[str, str] = {}
    for section, workloads in SECTIONS.items():
        if measured := _measured_workloads(results, workloads):
            parts[f"{section}-details"] = _details(results, measured)
            parts[section] = _summary(results, measured)
    if simulated := {name: each for name, each in results.cloud.items() if each.runs}:
        first = next(iter(simulated.values()))
        parts["cloud"] = _summary(first, _measured_workloads(first, list(WORKLOADS.values())))
        parts["cloud-disks"] = _disks(simulated)
    if results.failovers:
        parts["failover"] = _failovers(results)
    if results.shards_runs:
        parts["shards"] = _shards(results)
    if results.many_keys.restart_seconds:
        parts["keys"] = _many_keys(results.many_keys, results.setup)
    return parts


def comparison(results: Results) -> str:
    """Return a table that compares each system with the first one, round by round."""
    metrics: dict[str, Callable[[Run], float]] = {
        "Leader CPU (µs/op)": lambda run: run.leader_us,
        "Ops/s": lambda run: run.outcome.per_second,
        "p50 (ms)": lambda run: run.outcome.p50_ms,
        "p99 (ms)": lambda run: run.outcome.p99_ms,
    }
    baseline = results.systems[0]
    has_disk_column = any(run.write_amplification for run in results.runs)
    rows = [["Workload", "Build", "Rounds", *metrics, *["Disk bytes per byte"] * has_disk_column]]
    for workload in WORKLOADS:
        for system in results.systems:
            if not (runs := results.of(system, workload)):
                continue
            row = [workload, system, str(len(runs))]
            for metric in metrics.values():
                cell = rounded(statistics.median(map(metric, runs)))
                ratios = results.ratios(system, baseline, workload, metric) if system != baseline else []
                if ratios:
                    cell += f": **{statistics.median(ratios):.2f}**"
                if len(ratios) > 1:
                    low, _, high = statistics.quantiles(ratios, method="inclusive")
                    cell += f" ({low:.2f} to {high:.2f})"
                row.append(cell)
            if has_disk_column:
                row.append(_amplification_cell(runs))
            if _is_limited_by_clients(runs):
                row[1] += " †"
            rows.append(row)
    legend = f"Each cell shows the median, followed by the median ratio to `{baseline}` and its quartiles."
    return _with_notes(f"{table(rows)}\n\n{paragraph(legend)}", results, list(WORKLOADS.values()))


def show(parts: Mapping[str, str]) -> None:
    console = Console(width=None if sys.stdout.isatty() else 160)
    for name, text in parts.items():
        console.print(Markdown(f"## {name}\n\n{text}"))


def publish(parts: Mapping[str, str], pages: Sequence[Path] = PAGES) -> None:
    """Update these parts and their short forms in every page that has a marker for them.

    The commit is omitted, because a page describes the code that it is committed with.
    """
    parts = {name: re.sub(r"\sat\scommit\s\w+", "", text) for name, text in parts.items()}
    if "applications" in parts:
        parts["applications-short"] = _shortened(parts["applications"])
    if "applications-details" in parts:
        parts["applications-ranges"] = _ranges(parts["applications-details"])

    def replaced(place: re.Match[str]) -> str:
        opening, name, closing = place.groups()
        return f"{opening}\n{parts[name]}\n\n{closing}" if name in parts else place[0]

    for page in pages:
        text = REGION.sub(replaced, page.read_text(encoding="utf-8"))
        page.write_text(_with_one_setup(text), encoding="utf-8")


def _with_one_setup(page: str) -> str:
    """Hide the notes on the machine that add nothing to the page's first one.

    They stay as comments, and so reappear if the first table is later measured elsewhere.
    """
    first = _SETUP.search(page)
    if first is None:
        return page

    def facts(note: re.Match[str]) -> set[str]:
        return set(re.split(r"[,:] ", " ".join(note[1].removesuffix(".").split())))

    def shown(note: re.Match[str]) -> str:
        is_repeated = note.start() != first.start() and facts(note) <= facts(first)
        return f"<!-- {note[1]} -->" if is_repeated else note[1]

    return _SETUP.sub(shown, page)


def _ranges(details: str) -> str:
    """Reduce a table from `_details` to the range of rates and the CPU time, with a column per system."""
    cells: dict[str, dict[str, str]] = defaultdict(dict)
    workload = ""
    for title, system, rate, _, _, leader_us, *_ in rows_of(details)[1:]:
        workload = title or workload
        _median, lowest, highest = re.findall(r"[\d,.]+", rate)
        cells[workload][system] = f"{lowest}-{highest} ({leader_us})"
    systems = dict.fromkeys(system for row in cells.values() for system in row)
    rows = [[title, *(row.get(system, EMPTY) for system in systems)] for title, row in cells.items()]
    legend = "Cells show the lowest and highest rate of any round, and the leader's CPU µs per operation."
    return f"{table([['Workload', *systems], *rows])}\n\n{paragraph(legend)}"


def published_parts(pages: Sequence[Path]) -> dict[str, str]:
    """Return the parts that these pages show, with their markers, by name."""
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    return {place[2]: place[0] for place in REGION.finditer(text)}


def _shortened(summary: str) -> str:
    """Reduce a table from `_summary` to its main rows, and shorten the note on the machine."""
    (_, *systems), *body = rows_of(summary)
    labels = {_label(WORKLOADS[name]) for name in _SHORT_WORKLOADS}
    rows = [["Loopback", *systems], *(row for row in body if row[0] in labels)]
    text = table(rows).replace(" / ", "/")
    notes = [_BUSY_NOTE] if "†" in text else []
    setup = summary.replace("\n", " ")
    provenance = re.findall(r"Measured.*?\.(?!\d)", setup)
    if peers := re.findall(r"(?:Redis|etcd) \d+\.\d+\.\d+", setup):
        provenance.append(f"{', '.join(peers)}.")
    return "\n\n".join([text, *notes, " ".join(provenance)])


def _is_latency_workload(workload: Workload) -> bool:
    return workload.connections == 1 or workload.is_open_loop


def _label(workload: Workload) -> str:
    """Return the row label of a workload in a summary table: its title and unit."""
    if _is_latency_workload(workload):
        return f"{workload.title} (p50 / p99, ms)"
    if workload.value_bytes:
        return f"{workload.title} (MB/s)"
    return f"{workload.title} ({'jobs' if workload.library else 'ops'}/s)"


def _measured_workloads(results: Results, workloads: Sequence[Workload]) -> list[Workload]:
    """Return the workloads that have a run, or a reason why they have none."""
    names = {run.workload for run in results.runs} | {gap.workload for gap in results.gaps}
    return [workload for workload in workloads if workload.name in names]


def _is_limited_by_clients(runs: Sequence[Run]) -> bool:
    return statistics.median(run.client_cores for run in runs) >= _CLIENTS_BUSY_CORES


def _rate_cell(runs: Sequence[Run], value_bytes: int = 0) -> str:
    """Return the median rate, marked if the clients may have limited it. In MB/s with `value_bytes`."""
    per_second = statistics.median(run.outcome.per_second for run in runs)
    rate = rounded(per_second * value_bytes / 1e6 if value_bytes else per_second)
    return f"{rate} †" if _is_limited_by_clients(runs) else rate


def _amplification_cell(runs: Sequence[Run]) -> str:
    found = [run.write_amplification for run in runs if run.write_amplification]
    return f"{statistics.median(found):.1f}" if found else EMPTY


def latencies(outcomes: Sequence[Outcome]) -> str:
    """Format the p50 and p99 latencies, each as the median across rounds."""
    p50_ms = statistics.median(outcome.p50_ms for outcome in outcomes)
    p99_ms = statistics.median(outcome.p99_ms for outcome in outcomes)
    return f"{rounded(p50_ms, 2)} / {rounded(p99_ms, 2)}"


def rounded(number: float, digits: int = 3) -> str:
    """Format a positive number with `digits` significant digits."""
    decimals = digits - 1 - math.floor(math.log10(number))
    return f"{round(number, decimals):,.{max(decimals, 0)}f}"


def table(rows: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table. The first row is the header."""
    headings, *body = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([headings, "|---" * len(rows[0]) + "|", *body])


def rows_of(markdown: str) -> list[list[str]]:
    """Parse the table in `markdown` into rows of cells. This is the inverse of `table`."""
    return [line[2:-2].split(" | ") for line in markdown.splitlines() if line.startswith("| ")]


def paragraph(text: str) -> str:
    return textwrap.fill(text, _LINE_LENGTH, break_on_hyphens=False)


def _summary(results: Results, workloads: Sequence[Workload]) -> str:
    """Return a table with a column for each system, and the notes that explain its marks and empty cells."""
    names = {workload.name for workload in workloads}
    gaps = [gap for gap in results.gaps if gap.workload in names]
    present = {run.system for run in results.runs if run.workload in names} | {gap.system for gap in gaps}
    systems = [system for system in results.systems if system in present]
    rows = [["Workload", *systems]]
    for workload in workloads:
        columns = [results.of(system, workload.name) for system in systems]
        if _is_latency_workload(workload):
            cells = [latencies([run.outcome for run in runs]) if runs else EMPTY for runs in columns]
        else:
            cells = [_rate_cell(runs, workload.value_bytes) if runs else EMPTY for runs in columns]
        rows.append([_label(workload), *cells])
        if workload.is_sustained:
            rows.append([f"{workload.title} (disk bytes per byte)", *map(_amplification_cell, columns)])
        if workload is APPLICATION_MIX:
            cells = [_leader_cell(runs) if runs else EMPTY for runs in columns]
            rows.append([f"{workload.title} (leader CPU, µs/op)", *cells])
    for library, counts in results.fsyncs_per_job.items():
        cells = [f"{counts[system]:.1f}" if system in counts else EMPTY for system in systems]
        rows.append([f"Sequential fsyncs per {library} job", *cells])
    return _with_notes(table(rows), results, workloads)


def _with_notes(text: str, results: Results, workloads: Sequence[Workload]) -> str:
    """Append the notes that explain a table of these workloads."""
    notes = [_BUSY_NOTE] if "†" in text else []
    if results.arrival_rate and any(workload.is_open_loop for workload in workloads):
        notes.append(f"The fixed rate is {rounded(results.arrival_rate)} requests per second.")
    sustained = {workload.name for workload in workloads if workload.is_sustained}
    if any(run.workload in sustained and run.write_amplification is None for run in results.runs):
        notes.append(_UNCOUNTED_NOTE)
    names = {workload.name for workload in workloads}
    if gaps := [gap for gap in results.gaps if gap.workload in names]:
        notes.append(" ".join(["Empty cells:", *dict.fromkeys(gap.reason for gap in gaps)]))
    return "\n\n".join([text, *map(paragraph, [*notes, results.setup])])


def _details(results: Results, workloads: Sequence[Workload]) -> str:
    """Return a table with a row for each workload and system."""
    rows = [
        ["Workload", "System", "Ops/s", "Ratio", "p50 / p99 (ms)", "Leader CPU (µs)", "Ratio", "Client cores"]
    ]
    for workload in workloads:
        title = workload.title
        for system in results.systems:
            runs = results.of(system, workload.name)
            if not runs:
                continue
            rates = [run.outcome.per_second for run in runs]
            rate_ratio = results.ratio(system, workload.name, lambda run: run.outcome.per_second)
            leader_ratio = results.ratio(system, workload.name, lambda run: run.leader_us)
            is_compared = system != results.systems[0]
            row = [
                title,
                system,
                f"{rounded(statistics.median(rates))} ({rounded(min(rates))} to {rounded(max(rates))})",
                f"{rate_ratio:.2f}" if is_compared and rate_ratio else "",
                latencies([run.outcome for run in runs]),
                _leader_cell(runs),
                f"{leader_ratio:.2f}" if is_compared and leader_ratio else "",
                f"{statistics.median(run.client_cores for run in runs):.2f}",
            ]
            rows.append(row)
            title = ""
    return table(rows)


def _leader_cell(runs: Sequence[Run]) -> str:
    return rounded(statistics.median(run.leader_us for run in runs))


def _disks(by_file_system: Mapping[str, Results]) -> str:
    """Return a table of the device writes at the leader, for the workloads that ran on all file systems."""
    first, *_ = by_file_system.values()
    rows = [["Device writes per operation (write IOPS)", *first.systems]]
    for workload in WORKLOADS.values():
        if all(_measured_workloads(each, [workload]) for each in by_file_system.values()):
            for file_system, results in by_file_system.items():
                columns = [results.of(system, workload.name) for system in first.systems]
                rows.append([f"{workload.title}, {file_system}", *map(_device_writes_cell, columns)])
    return _with_notes(table(rows), first, [])


def _device_writes_cell(runs: Sequence[Run]) -> str:
    if not runs:
        return EMPTY
    writes = statistics.median(run.device_writes for run in runs)
    iops = statistics.median(run.device_writes * run.outcome.per_second for run in runs)
    return f"{writes:.2f} ({iops:,.0f})"


def _failovers(results: Results) -> str:
    rows = [["System", "Failovers", "Median (s)", "Maximum (s)"]]
    for system, seconds in results.failovers.items():
        rows.append([system, str(len(seconds)), f"{statistics.median(seconds):.2f}", f"{max(seconds):.2f}"])
    return f"{table(rows)}\n\n{paragraph(results.setup)}"


def _shards(results: Results) -> str:
    """Return the scaling tables with and without a CPU quota, with a column for each shard count."""
    counts = sorted({run.shards_count for run in results.shards_runs})
    headings = [f"{count} shards" if count > 1 else "1 shard" for count in counts]
    limited = [
        [f"{scaling.CORE_PERCENT}% of a core per node, {scaling.CLIENTS} clients per shard", *headings]
    ]
    fixed = [[f"No CPU quota, {scaling.CLIENTS} clients in total", *headings]]

    def medians(runs: Sequence[ShardsRun], metric: Callable[[ShardsRun], float]) -> list[float]:
        return [statistics.median(metric(run) for run in runs if run.shards_count == n) for n in counts]

    for workload in scaling.WORKLOADS:
        own = [run for run in results.shards_runs if run.workload == workload.name]
        for rows, is_limited in ((limited, True), (fixed, False)):
            runs = [run for run in own if run.is_limited == is_limited]
            if {run.shards_count for run in runs} != set(counts):
                continue
            rates = medians(runs, lambda run: run.outcome.per_second)
            rows.append([_label(workload), *(f"{rounded(n)} ({n / rates[0]:.1f})" for n in rates)])
            if not is_limited:
                rows.append(
                    ["Busiest node CPU (µs/op)", *map(rounded, medians(runs, lambda run: run.busiest_us))]
                )
                rows.append(["Total CPU (µs/op)", *map(rounded, medians(runs, lambda run: run.total_us))])
    tables = [table(rows) for rows in (limited, fixed) if len(rows) > 1]
    notes = [gap.reason for gap in results.gaps if gap.workload == scaling.SECTION]
    return "\n\n".join([*tables, *map(paragraph, [*notes, results.setup])])


def _many_keys(found: ManyKeys, setup: str) -> str:
    loading = [["Keys", "Load rate (keys/s)", "Resident memory (MB)", "Data directory (MB)"]]
    for each in (found.growth[0], found.growth[(len(found.growth) - 1) // 2], found.growth[-1]):
        sizes = (f"{each.resident_bytes >> 20:,}", f"{each.disk_bytes >> 20:,}")
        loading.append([f"{each.keys_count:,}", rounded(each.per_second), *sizes])
    count = found.growth[-1].keys_count
    serving = [[f"Random access to {count:,} keys", "Ops/s", "p50 / p99 (ms)"]]
    for title, outcome in found.outcomes.items():
        serving.append([title, rounded(outcome.per_second), latencies([outcome])])
    restarts = ", ".join(f"{seconds:.1f} s" for seconds in found.restart_seconds)
    text = (
        f"Values are {VALUE_BYTES} random bytes. Resident memory peaked at "
        f"{found.resident_peak_bytes >> 20:,} MB. Time from a restart after `kill -9` to the first "
        f"acknowledged write: {restarts}."
    )
    return "\n\n".join([table(loading), table(serving), paragraph(text), paragraph(setup)])
