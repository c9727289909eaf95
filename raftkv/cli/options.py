"""Command-line options that several commands share: the node's address and its password."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from getpass import getpass
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from raftkv.cli.client import PasswordRefused, Place
from raftkv.config.members import parse_address
from raftkv.config.settings import ConfigError

_Result = TypeVar("_Result")

#: The password for commands that talk to a node. `_SETTING_VARIABLE`, the node's own setting, is used if this
#: is not set, for example by `raftkv status` in a node's container.
PASSWORD_VARIABLE = "RAFTKV_PASSWORD"
_SETTING_VARIABLE = "RAFTKV_REQUIREPASS"
USER_VARIABLE = "RAFTKV_USER"


def given_password(*, password: str | None, path: Path | None, environ: Mapping[str, str]) -> str:
    """Return the password from the command line, a file or the environment, or "" if there is none.

    Raises ConfigError if both `password` and `path` are given, or if the file has no password.
    """
    if path is None:
        return password or environ.get(PASSWORD_VARIABLE) or environ.get(_SETTING_VARIABLE, "")
    if password is not None:
        raise ConfigError("can't be given with --password", source="--password-file")
    try:
        text = path.read_text(encoding="utf-8", errors="surrogateescape")
    except OSError as failure:
        raise ConfigError(f"can't be read: {failure.strerror}", source=str(path)) from None
    line, _, _ = text.partition("\n")
    if not line:
        raise ConfigError("has no password in its first line", source=str(path))
    return line


def with_password(password: str | None, path: Path | None, run: Callable[[str], _Result]) -> _Result:
    """Return `run(password)`. If a node needs a password and none was given, ask for it on a terminal.

    `password` and `path` are the values of the password options. Raises PasswordRefused.
    """
    given = given_password(password=password, path=path, environ=os.environ)
    try:
        return run(given)
    except PasswordRefused as refusal:
        if given or not sys.stdin.isatty():
            raise
        address = refusal.address
    return run(getpass(f"Password of {address}: "))


NodeOption = Annotated[str, typer.Option("--node", metavar="HOST:PORT", help="Client address of any member.")]
UserOption = Annotated[
    str, typer.Option("--user", metavar="NAME", envvar=USER_VARIABLE, help="The user to log in as.")
]
PasswordOption = Annotated[
    str | None,
    typer.Option(
        "--password",
        metavar="TEXT",
        help=f"The nodes' password. The process list shows it, so prefer {PASSWORD_VARIABLE}, "
        "--password-file, or the question on a terminal.",
    ),
]
PasswordFileOption = Annotated[
    Path | None,
    typer.Option("--password-file", metavar="FILE", help="A file whose first line is the password."),
]


def place_of(text: str) -> Place:
    """Parse the value of --node. Raises ConfigError."""
    try:
        host, port, _ = parse_address(text, for_clients=True)
    except ValueError as refusal:
        raise ConfigError(f"{text!r} {refusal}", source="--node") from None
    return Place(host, port)
