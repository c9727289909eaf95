"""`raftkv status`: prints the nodes of one Raft group, and in a sharded cluster also all shards."""

from __future__ import annotations

import asyncio
import json
import sys
from dataclasses import asdict
from typing import Any

from rich.console import Console

from raftkv.admin.connection import Address, Login
from raftkv.admin.status import address_lines, ask_cluster, releases, table_of, usage_table_of

_STYLES = {"ok": "bold green", "degraded": "bold yellow", "failed": "bold red"}


def run_status(address: Address, *, login: Login, is_json: bool) -> bool:
    """Print the status. Return True if the cluster serves all reads and writes. Raises AdminError."""
    group = asyncio.run(ask_cluster(address, login=login))
    fields = asdict(group)
    if group.shard:
        from raftkv.admin.shards.status import NotSharded, ask_overview, table_of_shards
        from raftkv.server.monitoring.overview import sharded_status, without_table

        try:
            overview = asyncio.run(ask_overview(address, group, login=login))
        except NotSharded as failure:
            overview = without_table(group, repair_reason=failure.repair_reason)
        fields = sharded_status(group, overview)
    if is_json:
        sys.stdout.write(json.dumps(fields, indent=2) + "\n")
        return bool(fields["is_serving"])

    # In a pipe, each row stays one line, so that grep finds it.
    console = Console(highlight=False, markup=False, width=None if sys.stdout.isatty() else 1000)
    _show_verdict(console, fields)
    if group.shard:
        if overview.shards:
            console.print("", table_of_shards(overview))
        console.print(f"\nshard {group.shard} {group.verdict}", style=_STYLES[group.health], soft_wrap=True)
    for line in address_lines(group):
        console.print(line, soft_wrap=True)
    for part in (table_of(group, notes={}), usage_table_of(group), releases(group)):
        console.print()
        console.print(part)
    return bool(fields["is_serving"])


def _show_verdict(console: Console, fields: dict[str, Any]) -> None:
    console.print(fields["verdict"], style=_STYLES[fields["health"]], soft_wrap=True)
    if fields["is_serving"]:
        count = fields["survivable_failures"]
        console.print(f"survives {count or 'no'} more {'failure' if count == 1 else 'failures'}")
    if (lag_ms := fields["backup_lag_ms"]) is not None:
        console.print(f"the backup lags by {lag_ms // 1000} s")
    for line in (*fields["problems"], *fields.get("moves", ()), *fields["notes"]):
        console.print(line, soft_wrap=True)
