"""Generates the manual's lists of settings, commands, metrics and alerts. `make reference` runs this module.

Each page keeps its handwritten text. Only the part below its marker is replaced.
"""

import os
import re
import textwrap
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from raftkv.engine.config.values import Choice, Derived, Integer, Number, Size, size_text
from raftkv.server.core.commands.specs import read_docs
from raftkv.server.core.config.sources import SETTINGS, Setting
from raftkv.server.core.unsupported import REFUSED_COMMANDS, REFUSED_OPTIONS
from raftkv.server.monitoring.metrics import METRICS
from raftkv.server.server import build_table
from tools.alert_rules import RULES

ROOT = Path(__file__).parents[1]
COMMANDS = ROOT / "docs/reference/commands.md"
CONFIGURATION = ROOT / "docs/reference/configuration.md"
METRICS_PAGE = ROOT / "docs/reference/metrics.md"
MONITORING = ROOT / "docs/operate/monitoring.md"
MARKER = "Do not edit below. -->\n"
END_MARKER = "\n<!-- End of the generated part. -->\n"

#: The sections of the configuration page, each with its first setting.
SECTIONS = {
    "node_id": "Cluster",
    "bind": "Addresses and access",
    "data_dir": "Process",
    "election_timeout_ms": "Raft timing",
    "request_timeout_ms": "Requests",
    "maxclients": "Clients",
    "snapshot_rate_bytes_max": "Replication",
    "memory": "Memory and disk",
    "slowlog_log_slower_than": "Slow log and latency",
    "tls_port": "TLS",
}
NOTES = {
    "Raft timing": (
        "You can change these settings with a rolling restart. While the nodes have different election"
        " timeouts, the leader adapts its\nheartbeats and [lease](consistency.md#leases-and-clock-drift) to"
        " the shortest timeout, but a failover may have to wait for the longest."
    )
}


def configuration_page() -> str:
    """Return docs/reference/configuration.md with tables of the current settings below its marker."""
    written, marker, _ = CONFIGURATION.read_text(encoding="utf-8").partition(MARKER)
    return written + marker + "\n".join(_settings_list())


def _settings_list() -> Iterator[str]:
    yield "\n## All settings"
    for setting in SETTINGS:
        if section := SECTIONS.get(setting.key):
            yield f"\n### {section}\n"
            if note := NOTES.get(section):
                yield f"{note}\n"
            yield "| Setting | Default | Range | Scope | Description |\n|---|---|---|---|---|"
        if not setting.is_hidden:
            yield _row(setting)
    yield ""


def _row(setting: Setting) -> str:
    shown = _shown(setting, setting.default)
    default = f"`{shown}`" if shown else ""
    if isinstance(setting.default, Derived):
        default = "[derived](resources.md#memory)"
    values = ""
    if isinstance(setting.kind, Integer | Number | Size) and not setting.key.endswith("port"):
        values = f"{_shown(setting, setting.kind.first)} to {_shown(setting, setting.kind.last)}"
    elif isinstance(setting.kind, Choice):
        values = ", ".join(f"`{choice}`" for choice in setting.kind.choices)
    cells = (f"`{setting.key}`", default, values, setting.scope.value, setting.help)
    return f"| {' | '.join(cell.replace('|', r'\|') for cell in cells)} |"


def _wrapped(text: str, indent: str = "  ") -> str:
    text = re.sub(r"`[^`]*`", lambda code: code[0].replace(" ", "\0"), text)  # no line ends inside code
    lines = textwrap.fill(text, 120, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    return lines.replace("\0", " ")


def _shown(setting: Setting, value: object) -> str:
    """Return a value as a user would write it: sizes with the largest unit that fits."""
    if isinstance(setting.kind, Size) and isinstance(value, int):
        return size_text(value)
    return setting.kind.show(value)


def commands_page() -> str:
    """Return docs/reference/commands.md with the commands of the table below its marker."""
    rows = [row for row in build_table() if row.name != b"raft"]
    specs = [spec for row in rows for spec in (row, *row.subcommands.values())]
    # A name such as OBJECT, which only groups subcommands, needs more than one argument.
    names = sorted(spec.name.decode() for spec in specs if not (spec.subcommands and spec.arity < -1))
    names = [name for name in names if not name.endswith("|help")]
    docs = read_docs()
    lines = []
    for group, notes in tomllib.loads(
        (ROOT / "tools/command_notes.toml").read_text(encoding="utf-8")
    ).items():
        differences = {name: text for key, text in notes.get("but", {}).items() for name in key.split()}
        answers = defaultdict(list)
        for name in (name for name in names if docs[name].group == group):
            if reason := docs[name].summary.partition("Not supported: ")[2]:
                answer = (2, f"**unsupported**, because {reason}")
            elif name in differences:
                answer = (1, f"**supported**, but {differences.pop(name)}.")
            else:
                answer = (0, "**supported**.")
            answers[answer].append(_as_code(name))
        assert not differences, f"notes without a command in the group {group}"
        lines.append(f"\n## {notes['title']}\n")
        if "text" in notes:
            lines.append(_wrapped(notes["text"], indent="") + "\n")
        for answer in sorted(answers, key=lambda each: each[0]):
            lines.append(_wrapped(f"* {', '.join(answers[answer])}: {answer[1]}"))
    for title, table in (("commands", REFUSED_COMMANDS), ("options", REFUSED_OPTIONS)):
        lines.append(f"\n## Unsupported {title} from later releases\n")
        for refused, reason in table.items():
            lines.append(
                _wrapped(f"* {', '.join(map(_as_code, refused.split()))}: **unsupported**, because {reason}.")
            )
    return _with_generated(COMMANDS, lines)


def _with_generated(page: Path, lines: list[str]) -> str:
    """Return the page with these lines between its marker and its end marker, if it has one."""
    before, marker, rest = page.read_text(encoding="utf-8").partition(MARKER)
    _, end_marker, after = rest.partition(END_MARKER)
    return before + marker + "\n".join(lines) + "\n" + end_marker + after


def _as_code(name: str) -> str:
    return f"`{name.replace('|', ' ').upper()}`"


def metrics_page() -> str:
    """Return docs/reference/metrics.md with the metrics of the table below its marker."""
    lines = []
    for heading, metrics in METRICS.items():
        lines.append(f"\n## {heading}\n")
        for metric in metrics:
            labels = f"{{{', '.join(metric.labels)}}}" if metric.labels else ""
            lines.append(_wrapped(f"* **`{metric.name}{labels}`** ({metric.kind}): {metric.help}"))
    return _with_generated(METRICS_PAGE, lines)


def monitoring_page() -> str:
    """Return docs/operate/monitoring.md with a table of the alerting rules for each severity."""
    lines = []
    for severity, heading in (("critical", "Critical alerts"), ("warning", "Warnings")):
        lines.append(f"\n### {heading}\n\n| Alert | For | Meaning | Action |\n|---|---|---|---|")
        for rule in RULES:
            if rule["labels"]["severity"] != severity:
                continue
            notes = rule["annotations"]
            action = notes["action"]
            if "runbook" in notes:
                action = f"[{action}]({os.path.relpath(notes['runbook'], 'docs/operate')})"
            lines.append(
                f"| **{rule['alert']}** | {rule.get('for', '')} | {notes['description']} | {action} |"
            )
    return _with_generated(MONITORING, lines)


if __name__ == "__main__":
    CONFIGURATION.write_text(configuration_page(), encoding="utf-8")
    COMMANDS.write_text(commands_page(), encoding="utf-8")
    METRICS_PAGE.write_text(metrics_page(), encoding="utf-8")
    MONITORING.write_text(monitoring_page(), encoding="utf-8")
