"""The command line of `raftkv member ...` and `raftkv transfer-leader`.

`leader` sends the requests to the cluster. Exit codes: 0 done, 1 failed, 2 the command line is wrong.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from ssl import SSLContext
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from raftkv.cli.client import Address
from raftkv.cli.options import (
    NodeOption,
    PasswordFileOption,
    PasswordOption,
    UserOption,
    address_of,
    with_password,
    with_tls,
)
from raftkv.engine.config.addresses import parse_address
from raftkv.engine.config.settings import ConfigError

if TYPE_CHECKING:
    from raftkv.cli.leader import Leader

_Outcome = TypeVar("_Outcome")
_EXIT_CODES = "Exit codes: 0 done, 1 failed, 2 the command line is wrong."

app = typer.Typer(
    add_completion=False,
    no_args_is_help=True,
    help="List, add, replace and remove the nodes of a running cluster.",
)

_Json = Annotated[bool, typer.Option("--json", help="Write one JSON value.")]
_Timeout = Annotated[
    float, typer.Option("--timeout", min=0.1, metavar="SECONDS", help="Give up after this time.")
]
_Id = Annotated[int, typer.Argument(metavar="ID", min=1, help="A member's id.")]
_Address = Annotated[
    str,
    typer.Argument(
        metavar="HOST:PORT[@PEER_PORT]",
        help="Address of a node started with --join invitation. PEER_PORT defaults to PORT + 10000.",
    ),
]
_DEFAULT_NODE = "127.0.0.1:7001"


@app.command("list", epilog=_EXIT_CODES)
@with_tls
def list_members(
    node: NodeOption = _DEFAULT_NODE,
    is_json: _Json = False,
    timeout: _Timeout = 10,
    user: UserOption = "default",
    password: PasswordOption = None,
    password_path: PasswordFileOption = None,
    tls: SSLContext | None = None,
) -> None:
    """List the members, with what the leader knows of each."""
    rows = _ask_leader(
        address_of(node, tls), user, password, password_path, timeout, lambda leader: leader.members()
    )
    if is_json:
        _write("", [row.as_json() for row in rows], is_json=True)
        return
    from rich.console import Console

    from raftkv.cli.leader import table_of

    Console().print(table_of(rows))


@app.command(epilog=_EXIT_CODES)
@with_tls
def add(
    address: _Address,
    is_learner: Annotated[
        bool, typer.Option("--learner", help="Replicate all data to the node, but never let it vote.")
    ] = False,
    node: NodeOption = _DEFAULT_NODE,
    is_json: _Json = False,
    timeout: _Timeout = 600,
    user: UserOption = "default",
    password: PasswordOption = None,
    password_path: PasswordFileOption = None,
    tls: SSLContext | None = None,
) -> None:
    """Add a node, and wait until it has all data and votes."""
    from rich.console import Console

    from raftkv.cli.leader import add as add_member
    from raftkv.cli.leader import shown_progress

    newcomer, peer_port = _newcomer_of(address)
    with shown_progress(Console(quiet=is_json)) as watch:
        work = partial(add_member, address=newcomer, peer_port=peer_port, is_learner=is_learner, watch=watch)
        row = _ask_leader(address_of(node, tls), user, password, password_path, timeout, work)
    _write(f"node {row.id} at {row.address} is a {row.role}", row.as_json(), is_json=is_json)


@app.command(epilog=_EXIT_CODES)
@with_tls
def replace(
    replaced_id: _Id,
    address: _Address,
    node: NodeOption = _DEFAULT_NODE,
    is_json: _Json = False,
    timeout: _Timeout = 600,
    user: UserOption = "default",
    password: PasswordOption = None,
    password_path: PasswordFileOption = None,
    tls: SSLContext | None = None,
) -> None:
    """Replace a voter by a new node, and wait until the new node has all data and votes."""
    from rich.console import Console

    from raftkv.cli.leader import add as add_member
    from raftkv.cli.leader import shown_progress

    newcomer, peer_port = _newcomer_of(address)
    with shown_progress(Console(quiet=is_json)) as watch:
        work = partial(
            add_member, address=newcomer, peer_port=peer_port, replaced_id=replaced_id, watch=watch
        )
        row = _ask_leader(address_of(node, tls), user, password, password_path, timeout, work)
    text = f"node {row.id} at {row.address} has replaced node {replaced_id}"
    _write(text, row.as_json(), is_json=is_json)


@app.command(epilog=_EXIT_CODES)
@with_tls
def remove(
    node_id: _Id,
    node: NodeOption = _DEFAULT_NODE,
    is_json: _Json = False,
    timeout: _Timeout = 30,
    user: UserOption = "default",
    password: PasswordOption = None,
    password_path: PasswordFileOption = None,
    tls: SSLContext | None = None,
) -> None:
    """Remove a member permanently. Succeeds if it was removed before."""
    from raftkv.cli.leader import remove as remove_member

    was_member = _ask_leader(
        address_of(node, tls),
        user,
        password,
        password_path,
        timeout,
        lambda leader: remove_member(leader, node_id),
    )
    outcome = "was removed; you can stop it and delete its data directory"
    text = f"node {node_id} {outcome if was_member else 'had already been removed'}"
    _write(text, {"id": node_id, "was_member": was_member}, is_json=is_json)


@with_tls
def transfer_leader(
    to: Annotated[
        int | None,
        typer.Option("--to", min=1, metavar="ID", help="New leader. Default: the node with the longest log."),
    ] = None,
    node: NodeOption = _DEFAULT_NODE,
    is_json: _Json = False,
    timeout: _Timeout = 30,
    user: UserOption = "default",
    password: PasswordOption = None,
    password_path: PasswordFileOption = None,
    tls: SSLContext | None = None,
) -> None:
    """Transfer leadership, for example before maintenance of the leader's machine."""
    from raftkv.cli.leader import transfer

    leader_id = _ask_leader(
        address_of(node, tls), user, password, password_path, timeout, lambda leader: transfer(leader, to)
    )
    _write(f"node {leader_id} is the leader", {"leader": leader_id}, is_json=is_json)


def add_to(root: typer.Typer) -> None:
    root.add_typer(app, name="member")
    root.command("transfer-leader", epilog=_EXIT_CODES)(transfer_leader)


def _ask_leader(
    address: Address,
    user: str,
    password: str | None,
    password_path: Path | None,
    timeout_seconds: float,
    work: Callable[[Leader], Coroutine[None, None, _Outcome]],
) -> _Outcome:
    """Run `work` with a client of the leader. The other arguments are the values of the options."""
    from raftkv.cli.leader import Leader

    async def begin(given: str) -> _Outcome:
        return await work(Leader(address, password=given, user=user, timeout_seconds=timeout_seconds))

    return with_password(password, password_path, lambda given: asyncio.run(begin(given)))


def _write(text: str, value: object, *, is_json: bool) -> None:
    """Write `value` for --json, else `text`."""
    sys.stdout.write(f"{json.dumps(value, indent=2) if is_json else text}\n")


def _newcomer_of(text: str) -> tuple[Address, int]:
    """Parse HOST:PORT[@PEER_PORT]. Raises ConfigError."""
    try:
        host, port, peer_port = parse_address(text)
    except ValueError as refusal:
        raise ConfigError(f"{text!r} {refusal}", source="HOST:PORT[@PEER_PORT]") from None
    return Address(host, port), peer_port
