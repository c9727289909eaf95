"""The tables, and their places in the documentation."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

from benchmarks import report
from benchmarks.results import Gap, Outcome, Results, Run
from benchmarks.workload import SECTIONS
from tests.packaging.pages import LINE_LENGTH_MAX


def run_of(system: str, workload: str, per_second: float, *, number: int = 1, cores: float = 0.1) -> Run:
    outcome = Outcome(count=1, per_second=per_second, p50_ms=0.512, p99_ms=102.0)
    return Run(
        system=system, workload=workload, round=number, outcome=outcome, leader_us=28.94, client_cores=cores
    )


def test_ratio_is_the_median_of_the_rounds_ratios() -> None:
    """If the machine becomes slower, both runs of a round do."""
    rates = {"raftkv": (50.0, 10.0, 60.0), "Redis": (100.0, 25.0, 100.0)}
    runs = [
        run_of(system, "set", rate, number=number)
        for system, rounds in rates.items()
        for number, rate in enumerate(rounds)
    ]
    results = Results(["raftkv", "Redis", "etcd"], "", runs=runs)
    assert results.ratio("Redis", "set", lambda run: run.outcome.per_second) == 0.5
    assert results.ratio("etcd", "set", lambda run: run.outcome.per_second) is None


def test_comparison_divides_each_round_by_that_of_the_first_build() -> None:
    rates = {"old": (100.0, 10.0, 100.0), "new": (110.0, 15.0, 130.0)}
    runs = [run_of(name, "mix", rate, number=n) for name in rates for n, rate in enumerate(rates[name])]
    rows = report.rows_of(report.comparison(Results(list(rates), "", runs=runs)))
    assert [row[4] for row in rows] == ["per second", "100", "110: **1.30** (1.20 to 1.40)"]


def test_table_explains_its_marks_and_empty_cells() -> None:
    runs = [run_of("raftkv", "mix", 12_345), run_of("raftkv", "alone", 1), run_of("etcd", "alone", 1)]
    runs.append(run_of("raftkv", "celery", 64.12, cores=1.2))
    gaps = [Gap(system="etcd", workload=name, reason="etcd can't.") for name in ("mix", "celery")]
    parts = report.parts_of(Results(["raftkv", "etcd"], "Measured here.", runs=runs, gaps=gaps))
    assert list(parts) == ["applications-details", "applications"]
    assert parts["applications"].splitlines() == [
        "|  | raftkv | etcd |",
        "|---|---|---|",
        "| application mix, per second | 12,300 | - |",
        "| application mix, processor time of the leader, µs | 28.9 | - |",
        "| Celery jobs, per second | 64.1 † | - |",
        "| one client's SET at the leader, ms: median / 99th percentile | 0.51 / 100 | 0.51 / 100 |",
        "",
        "† The clients used most of a core or more, so the server may be capable of more.",
        "",
        "Empty cells: etcd can't.",
        "",
        "Measured here.",
    ]


def test_tables_fit_the_lines_of_the_documentation() -> None:
    systems = ["raftkv compiled", "raftkv", "Redis", "Redis + WAITAOF", "etcd"]
    runs = [run_of(system, each.name, 123_456) for system in systems for each in SECTIONS["applications"]]
    text = "\n".join(report.parts_of(Results(systems, "", runs=runs)).values())
    assert max(map(len, text.splitlines())) <= LINE_LENGTH_MAX


def test_publishing_replaces_only_the_measured_parts(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    other = "between\n<!-- benchmarks: keys -->\nkept\n<!-- end -->\nafter\n"
    page.write_text(f"before\n<!-- benchmarks: failover -->\nold\n<!-- end -->\n{other}")
    report.publish({"failover": "new"}, [page])
    assert page.read_text() == f"before\n<!-- benchmarks: failover -->\n\nnew\n\n<!-- end -->\n{other}"


def test_plot_has_exactly_the_figures_of_the_readme() -> None:
    place = report.PLACE.search(report.PAGES[0].read_text())
    assert place
    (_, *systems), *rows = report.rows_of(place[0])
    *drawn, _legend = (each.text for each in ElementTree.parse(report.PLOT).iterfind(".//{*}text"))
    assert drawn == [text for title, *cells in rows for text in (*systems, *cells, *title.split(", ", 1))]


def test_documentation_has_a_place_for_each_published_part() -> None:
    readme, performance, sizing = (
        [name for _, name, _ in report.PLACE.findall(page.read_text())] for page in report.PAGES
    )
    assert readme == ["applications"]
    assert sizing == ["cloud-disks"]
    assert performance == [
        "applications",
        "applications-details",
        "cloud",
        "commands",
        "sweep",
        "bulk",
        "failover",
        "shards",
        "keys",
        "library",
    ]
