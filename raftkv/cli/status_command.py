"""`raftkv status`: prints the nodes of one Raft group, and in a sharded cluster also all shards."""

from __future__ import annotations

import asyncio
import json
import sys
from dataclasses import asdict

from rich.console import Console

from raftkv.cli.client import Address
from raftkv.cli.status import ClusterStatus, address_lines, ask_cluster, releases, table_of, usage_table_of


def run_status(address: Address, *, password: str, user: str, is_json: bool) -> bool:
    """Print the status, and return True if the cluster serves all slots. Raises CliFailure."""
    status = asyncio.run(ask_cluster(address, password=password, user=user))
    # In a pipe, each row stays one line, so that grep finds it.
    console = Console(highlight=False, markup=False, width=None if sys.stdout.isatty() else 1000)
    if not status.shard:
        if is_json:
            sys.stdout.write(json.dumps(status.as_json(), indent=2) + "\n")
        else:
            _show_verdict(console, status.verdict, is_serving=status.is_serving)
            _show_group(console, status)
        return status.is_serving

    # These import much of the server, which takes a while.
    from raftkv.cli.shard_status import NotSharded, ask_overview, show_shards
    from raftkv.server.shards.overview import without_table

    try:
        overview = asyncio.run(ask_overview(address, password=password, user=user))
    except NotSharded as failure:
        overview = without_table(status.shard, repair_reason=failure.repair_reason)
    if is_json:
        fields = status.as_json() | {"shard_verdict": status.verdict} | asdict(overview)
        sys.stdout.write(json.dumps(fields, indent=2) + "\n")
        return overview.is_serving
    _show_verdict(console, overview.verdict, is_serving=overview.is_serving)
    if overview.shards:
        console.print()
        show_shards(console, overview)
    console.print()
    _show_verdict(console, f"shard {status.shard} {status.verdict}", is_serving=status.is_serving)
    _show_group(console, status)
    return overview.is_serving


def _show_verdict(console: Console, verdict: str, *, is_serving: bool) -> None:
    console.print(verdict, style="bold green" if is_serving else "bold red", soft_wrap=True)


def _show_group(console: Console, status: ClusterStatus) -> None:
    for line in address_lines(status):
        console.print(line, soft_wrap=True)
    for part in (table_of(status, notes={}), usage_table_of(status), releases(status)):
        console.print()
        console.print(part)
