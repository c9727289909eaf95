"""`raftkv hotkeys`: samples the whole cluster, and prints its busiest keys."""

import sys
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from raftkv.admin.connection import AdminError
from raftkv.cli.options import ClusterOptions, with_options
from raftkv.cli.output import table_console, write_result
from raftkv.engine.text import format_size

if TYPE_CHECKING:
    from raftkv.admin.hot_keys import Sample


@with_options()
def hotkeys(
    options: ClusterOptions,
    seconds: Annotated[
        int, typer.Option("--seconds", min=1, max=3600, metavar="SECONDS", help="How long to sample.")
    ] = 10,
    count: Annotated[
        int, typer.Option("--count", min=1, max=64, metavar="COUNT", help="Number of keys to show.")
    ] = 10,
    order: Annotated[
        Literal["cpu", "net"],
        typer.Option("--by", metavar="METRIC", help="Sort by execution time (cpu) or by traffic (net)."),
    ] = "cpu",
    is_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
) -> None:
    """Find the busiest keys on all nodes of all shards.

    Nodes are slower while they are sampled. Exits with status 1 if a node is missing from the result.

    Examples:
        raftkv hotkeys
        raftkv hotkeys --seconds 30 --by net --json
    """
    from raftkv.admin.hot_keys import sample_hot_keys

    sample = options.run(lambda cluster: sample_hot_keys(cluster, seconds))
    keys = [key for key, _ in (sample.cpu_us if order == "cpu" else sample.net_bytes).most_common(count)]
    if is_json:
        write_result("", _as_json(sample, keys, seconds), is_json=True)
    elif sample.nodes:
        _show(sample, keys, seconds)
    if sample.failures:
        lines = [f"failed to sample {node}: {reason}" for node, reason in sample.failures.items()]
        raise AdminError("\n".join(lines))


def _as_json(sample: Sample, keys: list[bytes], seconds: int) -> dict[str, object]:
    return {
        "seconds": seconds,
        "nodes": list(map(str, sample.nodes)),
        "failures": {str(node): reason for node, reason in sample.failures.items()},
        "total_cpu_us": sample.total_cpu_us,
        "total_net_bytes": sample.total_net_bytes,
        "keys": [
            {
                "key": key.decode("utf-8", "backslashreplace"),
                "cpu_us": sample.cpu_us.get(key),
                "net_bytes": sample.net_bytes.get(key),
            }
            for key in keys
        ],
    }


def _show(sample: Sample, keys: list[bytes], seconds: int) -> None:
    from rich.table import Table
    from rich.text import Text

    if not keys:
        where = " on the nodes that could be sampled" if sample.failures else ""
        sys.stdout.write(f"No key was used in {seconds} s{where}.\n")
        return
    table = Table(box=None, pad_edge=False)
    for column in ("CPU time", "share", "traffic", "share"):
        table.add_column(column, justify="right", no_wrap=True)
    table.add_column("key", overflow="fold")
    for key in keys:
        cells = ["-"] * 4  # a key can be among the hottest by only one metric
        if (cpu_us := sample.cpu_us.get(key)) is not None:
            cells[:2] = f"{cpu_us / 1000:,.1f} ms", f"{cpu_us / max(1, sample.total_cpu_us):.0%}"
        if (net_bytes := sample.net_bytes.get(key)) is not None:
            cells[2:] = format_size(net_bytes), f"{net_bytes / max(1, sample.total_net_bytes):.0%}"
        table.add_row(*cells, Text(_quoted(key)))
    table_console().print(table)


def _quoted(key: bytes) -> str:
    """Return `key` in quotes as redis-cli reads it, without bytes that a terminal would interpret."""
    chars = (chr(byte) if 32 <= byte < 127 and byte not in b'"\\' else f"\\x{byte:02x}" for byte in key)
    return f'"{"".join(chars)}"'
