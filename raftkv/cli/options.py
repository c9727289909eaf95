"""Command-line options that several commands share: the node's address, its password, and TLS."""

from __future__ import annotations

import functools
import inspect
import os
import ssl
import sys
from collections.abc import Callable, Mapping
from getpass import getpass
from inspect import Parameter
from pathlib import Path
from typing import Annotated, Any, TypeVar

import typer

from raftkv.cli.client import Address, PasswordRefused
from raftkv.engine.config.addresses import parse_address
from raftkv.engine.config.settings import ConfigError
from raftkv.engine.transport.sockets import failure_text

_Result = TypeVar("_Result")

#: The password for commands that talk to a node. `_SETTING_VARIABLE`, the node's own setting, is used if this
#: is not set, for example by `raftkv status` in a node's container.
PASSWORD_VARIABLE = "RAFTKV_PASSWORD"
_SETTING_VARIABLE = "RAFTKV_REQUIREPASS"
USER_VARIABLE = "RAFTKV_USER"
#: The password of the Redis or Valkey server in a URL that has none.
SOURCE_PASSWORD_VARIABLE = "RAFTKV_SOURCE_PASSWORD"
#: The options for TLS, named as those of redis-cli, with their help. Each file implies --tls.
_TLS_OPTIONS = {
    "tls": "Connect with TLS. Without --cacert, trust the CAs of the system.",
    "cacert": "Connect with TLS, and trust the CAs in this file.",
    "cert": "Connect with TLS, and show the certificate in this file.",
    "key": "The private key of --cert, unless that file has it.",
}
#: The environment variables that are not settings of a node.
CLIENT_VARIABLES = (
    USER_VARIABLE,
    PASSWORD_VARIABLE,
    SOURCE_PASSWORD_VARIABLE,
    *(f"RAFTKV_{name.upper()}" for name in _TLS_OPTIONS),
)


def given_password(*, password: str | None, path: Path | None, environ: Mapping[str, str]) -> str:
    """Return the password from the command line, a file or the environment, or "" if there is none.

    Raises ConfigError if both `password` and `path` are given, or if the file has no password.
    """
    if path is None:
        given = password or environ.get(PASSWORD_VARIABLE) or environ.get(_SETTING_VARIABLE, "")
        if given or not environ.get(f"{_SETTING_VARIABLE}_FILE"):
            return given
        path = Path(environ[f"{_SETTING_VARIABLE}_FILE"])
        password = None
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


def ask_for_confirmation(phrase: str) -> bool:
    """Have the user type a phrase before something that can't be undone. Return True if they did."""
    if not sys.stdin.isatty():
        sys.stderr.write("raftkv: use --yes to confirm, because there is no terminal to ask on\n")
        return False
    return input(f"\nType '{phrase}' to continue: ").strip() == phrase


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


def with_tls(command: Callable[..., None]) -> Callable[..., None]:
    """Add the TLS options to a command. Its parameter `tls` gets the resulting context, or None."""

    @functools.wraps(command)
    def run(*, tls: bool, cacert: str, cert: str, key: str, **others: Any) -> None:
        command(tls=client_context(cacert, cert, key) if tls or cacert or cert or key else None, **others)

    signature = inspect.signature(command, eval_str=True)
    parameters = [each for each in signature.parameters.values() if each.name != "tls"]
    for name, text in _TLS_OPTIONS.items():
        kind, metavar = (bool, None) if name == "tls" else (str, "FILE")
        option = typer.Option(
            f"--{name}", metavar=metavar, envvar=f"RAFTKV_{name.upper()}", help=text, rich_help_panel="TLS"
        )
        annotation: Any = Annotated[kind, option]
        parameters.append(Parameter(name, Parameter.KEYWORD_ONLY, default=kind(), annotation=annotation))
    # typer reads a command's parameters from here.
    run.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return run


def client_context(ca_path: str, cert_path: str, key_path: str) -> ssl.SSLContext:
    """Return a context that checks the node's certificate and host name. Raises ConfigError."""
    if key_path and not cert_path:
        raise ConfigError("needs --cert", source="--key")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    source = "--cacert"
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        if ca_path:
            context.load_verify_locations(ca_path)
        else:
            context.load_default_certs()
        source = "--cert or --key"
        if cert_path:
            context.load_cert_chain(cert_path, key_path or None)
    except OSError as failure:
        raise ConfigError(f"can't be used: {failure_text(failure)}", source=source) from None
    return context


def address_of(text: str, tls: ssl.SSLContext | None = None, *, option: str = "--node") -> Address:
    """Parse the value of --node, or of another `option`. Raises ConfigError."""
    if "://" in text:
        raise ConfigError("takes HOST:PORT, not a URL", source=option)
    try:
        host, port, _ = parse_address(text, for_clients=True)
    except ValueError as refusal:
        raise ConfigError(f"{text!r} {refusal}", source=option) from None
    return Address(host, port, tls)
