"""Formatting the result tables, and publishing them in the documentation."""

import re
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

from benchmarks import report
from benchmarks.results import Gap, Outcome, Results, Run
from benchmarks.workload import SECTIONS
from tests.support.manual.pages import LINE_LENGTH_MAX


def run_of(system: str, workload: str, per_second: float, *, number: int = 1, cores: float = 0.1) -> Run:
    outcome = Outcome(count=1, per_second=per_second, p50_ms=0.512, p99_ms=102.0)
    return Run(
        system=system, workload=workload, round=number, outcome=outcome, leader_us=28.94, client_cores=cores
    )


def test_ratio_is_the_median_of_the_rounds_ratios() -> None:
    """A slowdown of the machine affects both runs of a round."""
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
    assert [row[4] for row in rows] == ["Ops/s", "100", "110: **1.30** (1.20 to 1.40)"]


def test_table_explains_its_marks_and_empty_cells() -> None:
    runs = [run_of("raftkv", "mix", 12_345), run_of("raftkv", "alone", 1), run_of("etcd", "alone", 1)]
    runs.append(run_of("raftkv", "celery", 64.12, cores=1.2))
    gaps = [Gap(system="etcd", workload=name, reason="etcd can't.") for name in ("mix", "celery")]
    parts = report.parts_of(Results(["raftkv", "etcd"], "Measured here.", runs=runs, gaps=gaps))
    assert list(parts) == ["applications-details", "applications"]
    assert parts["applications"].splitlines() == [
        "| Workload | raftkv | etcd |",
        "|---|---|---|",
        "| Application mix (ops/s) | 12,300 | - |",
        "| Application mix (leader CPU, µs/op) | 28.9 | - |",
        "| Celery (jobs/s) | 64.1 † | - |",
        "| SET, 1 client (p50 / p99, ms) | 0.51 / 100 | 0.51 / 100 |",
        "",
        "† The clients used most of a core or more, and may have been the bottleneck.",
        "",
        "Empty cells: etcd can't.",
        "",
        "Measured here.",
    ]


def test_values_are_reported_in_megabytes_with_their_disk_writes() -> None:
    counted = replace(run_of("raftkv", "set-100k", 220), write_amplification=3.84)
    runs = [counted, run_of("etcd", "set-100k", 280), run_of("raftkv", "get-100k", 4000)]
    results = Results(["raftkv", "etcd"], "Measured here.", runs=runs)
    assert report.parts_of(results)["values"].splitlines()[2:] == [
        "| SET, 100 KB (MB/s) | 22.0 | 28.0 |",
        "| SET, 100 KB (disk bytes per byte) | 3.8 | - |",
        "| GET, 100 KB (MB/s) | 400 | - |",
        "",
        "Disk writes are unavailable: the kernel does not count them here, for example on tmpfs.",
        "",
        "Measured here.",
    ]
    compared = report.rows_of(report.comparison(results))
    assert [row[-1] for row in compared] == ["Disk bytes per byte", "3.8", "-", "-"]


def test_device_writes_are_shown_for_the_workloads_of_all_file_systems() -> None:
    systems = ["raftkv", "etcd"]
    runs = [replace(run_of("raftkv", name, 200), device_writes=1.5) for name in ("mix", "alone")]
    results = Results(systems, "")
    results.cloud["ext4"] = Results(systems, "", runs=runs)
    results.cloud["XFS"] = Results(systems, "", runs=runs[1:])
    assert report.rows_of(report.parts_of(results)["cloud-disks"])[1:] == [
        ["SET, 1 client, ext4", "1.50 (300)", "-"],
        ["SET, 1 client, XFS", "1.50 (300)", "-"],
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


def test_published_ranges_have_a_column_for_each_system(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("<!-- benchmarks: applications-ranges -->\n<!-- end -->")
    runs = [run_of("raftkv", "mix", rate, number=n) for n, rate in enumerate((1500, 64.12, 900))]
    runs += [run_of("raftkv", "set", 100), run_of("etcd", "set", 200)]
    report.publish(report.parts_of(Results(["raftkv", "etcd"], "", runs=runs)), [page])
    assert report.rows_of(page.read_text()) == [
        ["Workload", "raftkv", "etcd"],
        ["Application mix", "64.1-1,500 (28.9)", "-"],
        ["SET", "100-100 (28.9)", "200-200 (28.9)"],
    ]


def test_machine_is_named_again_only_where_it_differs_from_the_first_table(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("<!-- benchmarks: failover -->\n<!-- end -->\n<!-- benchmarks: keys -->\n<!-- end -->")
    small = "Measured on 2 cores. Environment: EPYC,\nPython 3.14.2."
    report.publish({"failover": small.replace("EPYC", "EPYC, Redis 8.8.0"), "keys": small}, [page])
    assert f"\n<!-- {small} -->\n" in page.read_text()
    report.publish({"failover": small.replace("2 cores", "8 cores")}, [page])
    assert f"\n{small}\n" in page.read_text()


def test_short_table_keeps_the_main_rows_of_both_builds(tmp_path: Path) -> None:
    systems = ["raftkv compiled", "raftkv"]
    runs = [run_of(system, name, 100, cores=1) for system in systems for name in ("mix", "mix-8", "alone")]
    runs.append(run_of("raftkv", "set-100k", 100, cores=1))
    page = tmp_path / "page.md"
    page.write_text("<!-- benchmarks: applications-short -->\n<!-- end -->")
    setup = "Measured at commit 0123abcd on 1.5 cores. Details, Redis 8.8.0, etcd 3.5.30."
    report.publish(report.parts_of(Results(systems, setup, runs=runs)), [page])
    assert page.read_text().splitlines()[2:-2] == [
        "| Loopback | raftkv compiled | raftkv |",
        "|---|---|---|",
        "| Application mix (ops/s) | 100 † | 100 † |",
        "| SET, 1 client (p50/p99, ms) | 0.51/100 | 0.51/100 |",
        "",
        "† The clients used most of a core or more, and may have been the bottleneck.",
        "",
        "Measured on 1.5 cores. Redis 8.8.0, etcd 3.5.30.",
    ]


def test_chart_matches_the_performance_page() -> None:
    place = report.REGION.search(report.PERFORMANCE_PAGE.read_text())
    assert place
    (_, *systems), *rows = report.rows_of(place[0])
    *drawn, _legend = (each.text for each in ElementTree.parse(report.PLOT).iterfind(".//{*}text"))
    assert drawn == [
        text for title, *cells in rows for text in (*systems, *cells, *re.split(r" (?=\()", title))
    ]


def test_documentation_has_a_place_for_each_published_part() -> None:
    readme, performance = (
        [name for _, name, _ in report.REGION.findall(page.read_text())] for page in report.PAGES
    )
    assert readme == ["fault-totals", "applications-short"]
    assert performance == [
        "applications",
        "applications-ranges",
        "cloud",
        "cloud-disks",
        "commands",
        "values",
        "sweep",
        "pubsub",
        "bulk",
        "failover",
        "shards",
        "keys",
        "library",
    ]
