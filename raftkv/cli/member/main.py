"""The command line of `raftkv member ...` and `raftkv transfer-leader`.

`leader` sends the requests to the cluster. Exit codes: 0 done, 1 failed, 2 the command line is wrong.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from raftkv.cli.client import Address, Login
from raftkv.cli.options import (
    EXIT_CODES,
    Options,
    address_of,
    with_options,
    write_result,
)
from raftkv.engine.config.addresses import parse_address
from raftkv.engine.config.settings import ConfigError

if TYPE_CHECKING:
    from raftkv.cli.member.leader import Leader

_Outcome = TypeVar("_Outcome")

app = typer.Typer(
    add_completion=False,
    no_args_is_help=True,
    help="List, add, replace and remove the nodes of a running cluster.",
)

_Id = Annotated[int, typer.Argument(metavar="ID", min=1, help="A member's id.")]
_Address = Annotated[
    str,
    typer.Argument(
        metavar="HOST:PORT[@PEER_PORT]",
        help="Address of a node started with --join invitation. PEER_PORT defaults to PORT + 10000.",
    ),
]


@app.command("list", epilog=EXIT_CODES)
@with_options(timeout_s=10)
def list_members(options: Options) -> None:
    """List the members, with what the leader knows of each."""
    rows = _ask_leader(options, lambda leader: leader.members())
    if options.is_json:
        write_result("", [row.as_json() for row in rows], is_json=True)
        return
    from rich.console import Console

    from raftkv.cli.member.leader import table_of

    Console().print(table_of(rows))


@app.command(epilog=EXIT_CODES)
@with_options(timeout_s=600)
def add(
    options: Options,
    address: _Address,
    is_learner: Annotated[
        bool, typer.Option("--learner", help="Replicate all data to the node, but never let it vote.")
    ] = False,
) -> None:
    """Add a node, and wait until it has all data and votes."""
    from rich.console import Console

    from raftkv.cli.member.leader import add as add_member
    from raftkv.cli.member.leader import shown_progress

    newcomer, peer_port = _newcomer_of(address)
    with shown_progress(Console(quiet=options.is_json)) as on_progress:
        work = partial(
            add_member, address=newcomer, peer_port=peer_port, is_learner=is_learner, on_progress=on_progress
        )
        row = _ask_leader(options, work)
    write_result(f"node {row.id} at {row.address} is a {row.role}", row.as_json(), is_json=options.is_json)


@app.command(epilog=EXIT_CODES)
@with_options(timeout_s=600)
def replace(
    options: Options,
    replaced_id: _Id,
    address: _Address,
) -> None:
    """Replace a voter by a new node, and wait until the new node has all data and votes."""
    from rich.console import Console

    from raftkv.cli.member.leader import add as add_member
    from raftkv.cli.member.leader import shown_progress

    newcomer, peer_port = _newcomer_of(address)
    with shown_progress(Console(quiet=options.is_json)) as on_progress:
        work = partial(
            add_member,
            address=newcomer,
            peer_port=peer_port,
            replaced_id=replaced_id,
            on_progress=on_progress,
        )
        row = _ask_leader(options, work)
    text = f"node {row.id} at {row.address} has replaced node {replaced_id}"
    write_result(text, row.as_json(), is_json=options.is_json)


@app.command(epilog=EXIT_CODES)
@with_options(timeout_s=30)
def remove(
    options: Options,
    node_id: _Id,
) -> None:
    """Remove a member permanently. Succeeds if it was removed before."""
    from raftkv.cli.member.leader import remove as remove_member

    was_member = _ask_leader(options, lambda leader: remove_member(leader, node_id))
    outcome = "was removed; you can stop it and delete its data directory"
    text = f"node {node_id} {outcome if was_member else 'had already been removed'}"
    write_result(text, {"id": node_id, "was_member": was_member}, is_json=options.is_json)


@with_options(timeout_s=30)
def transfer_leader(
    options: Options,
    to: Annotated[
        int | None,
        typer.Option("--to", min=1, metavar="ID", help="New leader. Default: the node with the longest log."),
    ] = None,
) -> None:
    """Transfer leadership, for example before maintenance of the leader's machine."""
    from raftkv.cli.member.leader import transfer

    leader_id = _ask_leader(options, lambda leader: transfer(leader, to))
    write_result(f"node {leader_id} is the leader", {"leader": leader_id}, is_json=options.is_json)


def add_to(root: typer.Typer) -> None:
    root.add_typer(app, name="member")
    root.command("transfer-leader", epilog=EXIT_CODES)(transfer_leader)


def _ask_leader(options: Options, work: Callable[[Leader], Coroutine[None, None, _Outcome]]) -> _Outcome:
    """Run `work` with a client of the leader. With shards, name the shard ahead of the result."""
    from raftkv.cli.member.leader import Leader

    address = address_of(options.node, options.tls)

    async def begin(login: Login) -> _Outcome:
        leader = Leader(address, login=login, timeout_seconds=options.timeout_s)
        outcome = await work(leader)
        if leader.shard and not options.is_json:  # the nodes of different shards can have the same ids
            sys.stdout.write(f"in shard {leader.shard}:\n")
        return outcome

    return options.with_login(lambda login: asyncio.run(begin(login)))


def _newcomer_of(text: str) -> tuple[Address, int]:
    """Parse HOST:PORT[@PEER_PORT]. Raises ConfigError."""
    try:
        host, port, peer_port = parse_address(text)
    except ValueError as refusal:
        raise ConfigError(f"{text!r} {refusal}", source="HOST:PORT[@PEER_PORT]") from None
    return Address(host, port), peer_port
