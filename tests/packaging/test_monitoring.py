"""Checks that the page of metrics, the scrape configuration, the alerts and the dashboard fit together."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest
import yaml

from raftkv.server.http.metrics import render_metrics
from tests.packaging.test_alerts import ALERTS, ROOT, RULES
from tests.support.cluster import Cluster
from tests.support.driven.cluster import three_nodes
from tests.support.ports import free_ports

CONFIGURATION = ROOT / "ops/prometheus/prometheus.yml"
DASHBOARD = json.loads((ROOT / "ops/grafana/raftkv.json").read_text())


def dashboard_queries() -> list[str]:
    """Return the queries as Grafana would send them."""
    targets = [target for panel in DASHBOARD["panels"] for target in panel["targets"]]
    return [
        target["expr"].replace("$job", "raftkv").replace("$__rate_interval", "1m")
        for target in targets + DASHBOARD["annotations"]["list"]
    ]


def leaders_page() -> bytes:
    leader = three_nodes()[1]
    leader.ask("SET a 1", "GET a", "LPOP a")
    return render_metrics(leader.server)


def promtool(*words: str | Path, page: bytes = b"") -> None:
    done = subprocess.run(["promtool", *words], input=page, capture_output=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


@pytest.mark.needs_tool("promtool")
def test_promtool_accepts_the_page_the_configuration_and_the_rules() -> None:
    promtool("check", "metrics", page=leaders_page())
    promtool("check", "config", CONFIGURATION)
    promtool("check", "rules", "--lint-fatal", ALERTS)


def test_each_metric_that_is_named_anywhere_is_on_the_page() -> None:
    page = leaders_page().decode()
    known = {*re.findall(r"^\w+", page, re.M), *re.findall(r"^# TYPE (\w+)", page, re.M)}
    texts = [rule["expr"] for rule in RULES] + dashboard_queries() + [json.dumps(DASHBOARD["templating"])]
    named = set(re.findall(r"\b(?:raftkv|redis|process)_\w+", " ".join(texts)))
    assert len(named) > 25
    assert named - known == set()


@pytest.mark.needs_tool("prometheus")
def test_prometheus_logs_in_and_has_data_for_each_query_of_the_dashboard(tmp_path: Path) -> None:
    """It runs with the shipped files. Only the hosts and the intervals differ."""
    (port,) = free_ports(1)

    def get(path: str, **parameters: str) -> Any:
        url = f"http://127.0.0.1:{port}/api/v1/{path}?{urlencode(parameters)}"
        with build_opener(ProxyHandler({})).open(url, timeout=30) as response:
            return json.load(response)["data"]

    def is_scraped() -> bool | None:
        try:
            nodes = get("query", query="count_over_time(raftkv_node_id[1m]) > 1")["result"]
            rules = [rule for group in get("rules")["groups"] for rule in group["rules"]]
        except URLError:  # Prometheus is starting
            return None
        return (len(nodes) == 3 and {rule["health"] for rule in rules} == {"ok"}) or None

    with Cluster(tmp_path / "nodes", with_http=True) as cluster:
        leader = cluster.start_and_wait()
        assert leader.ask("SET", "a", 1) == b"OK"
        assert "WRONGTYPE" in str(leader.ask("LPOP", "a"))
        backup_id = leader.ask("RAFT", "BACKUP", "BEGIN")[0]
        assert leader.ask("RAFT", "BACKUP", "END", backup_id, "COMPLETE") == b"OK"
        assert leader.ask("ACL", "SETUSER", "prometheus", "on", ">a-password", "+info") == b"OK"
        assert leader.ask("ACL", "SETUSER", "default", "resetpass", ">another") == b"OK"

        configuration = yaml.safe_load(CONFIGURATION.read_text())
        configuration["global"] = {"scrape_interval": "250ms", "evaluation_interval": "250ms"}
        (targets,) = configuration["scrape_configs"][0]["static_configs"]
        targets["targets"] = [f"127.0.0.1:{node.http_port}" for node in cluster.nodes]
        (tmp_path / "prometheus.yml").write_text(json.dumps(configuration))
        (tmp_path / "raftkv-password").write_text("a-password\n")
        shutil.copy(ALERTS, tmp_path)
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        with subprocess.Popen(
            ["prometheus", *options, f"--web.listen-address=127.0.0.1:{port}"], cwd=tmp_path
        ) as prometheus:
            try:
                cluster.wait_for(is_scraped, "two scrapes of each node")
                *queries, elections = dashboard_queries()
                assert [query for query in queries if not get("query", query=query)["result"]] == []
                assert get("query", query=elections)["resultType"] == "vector"
                assert get("query", query='ALERTS{alertstate="firing"}')["result"] == []
            finally:
                prometheus.kill()
