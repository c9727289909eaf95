"""Command-line options that several commands share: the node's address, the login, and TLS."""

from __future__ import annotations

import functools
import inspect
import json
import os
import re
import ssl
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from getpass import getpass
from pathlib import Path
from typing import Annotated, Any, TypeVar

import typer

from raftkv.cli.client import Address, Login, PasswordRefused
from raftkv.engine.config.addresses import parse_address
from raftkv.engine.config.settings import ConfigError
from raftkv.engine.transport.sockets import failure_text

_Result = TypeVar("_Result")
_Command = Callable[..., None]

EXIT_CODES = "Exit codes: 0 done, 1 failed, 2 the command line is wrong."

#: The password for commands that talk to a node. `_SETTING_VARIABLE`, the node's own setting, is used if this
#: is not set, for example by `raftkv status` in a node's container.
PASSWORD_VARIABLE = "RAFTKV_PASSWORD"
_SETTING_VARIABLE = "RAFTKV_REQUIREPASS"
USER_VARIABLE = "RAFTKV_USER"
#: The password of the Redis or Valkey server in a URL that has none.
SOURCE_PASSWORD_VARIABLE = "RAFTKV_SOURCE_PASSWORD"
#: The first port of `raftkv up`. The other commands look for a node there by default.
DEFAULT_PORT = 7001
#: The default of --node. With TLS, a node's certificate may lack 127.0.0.1.
NODE_VARIABLE = "RAFTKV_NODE"
ABOUT_DEFAULT_NODE = f"Default: {NODE_VARIABLE}, or 127.0.0.1 with RAFTKV_PORT or {DEFAULT_PORT}."
#: The environment variables that are not settings of a node.
CLIENT_VARIABLES = (
    NODE_VARIABLE,
    USER_VARIABLE,
    PASSWORD_VARIABLE,
    SOURCE_PASSWORD_VARIABLE,
    "RAFTKV_TLS",
    "RAFTKV_CACERT",
    "RAFTKV_CERT",
    "RAFTKV_KEY",
    "RAFTKV_KEY_FILE",
    "RAFTKV_ENCRYPT_TO",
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


def _tls_option(name: str, text: str, metavar: str | None = "FILE") -> Any:
    variable = f"RAFTKV_{name.upper()}"
    return typer.Option(f"--{name}", metavar=metavar, envvar=variable, help=text, rich_help_panel="TLS")


@dataclass(frozen=True, kw_only=True)
class LoginOptions:
    """The options of each command that talks to a cluster. Those for TLS have the names of redis-cli."""

    user: Annotated[
        str, typer.Option("--user", metavar="NAME", envvar=USER_VARIABLE, help="The user to log in as.")
    ] = "default"
    password: Annotated[
        str | None,
        typer.Option(
            "--password",
            metavar="TEXT",
            help=f"The nodes' password. The process list shows it, so prefer {PASSWORD_VARIABLE}, "
            "--password-file, or the question on a terminal.",
        ),
    ] = field(default=None, repr=False)
    password_path: Annotated[
        Path | None,
        typer.Option("--password-file", metavar="FILE", help="A file whose first line is the password."),
    ] = None
    uses_tls: Annotated[
        bool, _tls_option("tls", "Connect with TLS. Without --cacert, trust the CAs of the system.", None)
    ] = False
    cacert: Annotated[str, _tls_option("cacert", "Connect with TLS, and trust the CAs in this file.")] = ""
    cert: Annotated[str, _tls_option("cert", "Connect with TLS, and show the certificate in this file.")] = ""
    key: Annotated[str, _tls_option("key", "The private key of --cert, unless that file has it.")] = ""

    @functools.cached_property
    def tls(self) -> ssl.SSLContext | None:
        """The context for connections, or None without TLS. Raises ConfigError if a file can't be used."""
        if self.uses_tls or self.cacert or self.cert or self.key:
            return client_context(self.cacert, self.cert, self.key)
        return None

    def with_login(self, run: Callable[[Login], _Result]) -> _Result:
        """Return `run(login)`. If a node needs a password and none was given, ask for one on the terminal.

        `run` is then called again. Raises ConfigError, PasswordRefused.
        """
        given = given_password(password=self.password, path=self.password_path, environ=os.environ)
        try:
            return run(Login(self.user, given))
        except PasswordRefused as refusal:
            if given or not sys.stdin.isatty():
                raise
            address = refusal.address
        return run(Login(self.user, getpass(f"Password of {address}: ")))


@dataclass(frozen=True, kw_only=True)
class Options(LoginOptions):
    """The options of the commands that manage members and shards."""

    node: Annotated[
        str | None,
        typer.Option("--node", metavar="HOST:PORT", help=f"Address of any member. {ABOUT_DEFAULT_NODE}"),
    ] = None
    is_json: Annotated[bool, typer.Option("--json", help="Write one JSON value.")] = False
    timeout_s: Annotated[
        float, typer.Option("--timeout", min=0.1, metavar="SECONDS", help="Give up after this time.")
    ]


def with_options(**defaults: object) -> Callable[[_Command], _Command]:
    """Return a decorator for a command whose first parameter is a `LoginOptions` or an `Options`.

    Each field of that class becomes an option of the command. `defaults` replaces the defaults of fields.
    """

    def decorate(command: _Command) -> _Command:
        first, *own = inspect.signature(command, eval_str=True).parameters.values()
        shared = dict(inspect.signature(first.annotation, eval_str=True).parameters)
        for name, default in defaults.items():
            shared[name] = shared[name].replace(default=default)

        @functools.wraps(command)
        def run(**values: Any) -> None:
            options = first.annotation(**{name: values.pop(name) for name in shared})
            command(options, **values)

        # typer reads a command's parameters from here.
        run.__signature__ = inspect.Signature([*own, *shared.values()])  # type: ignore[attr-defined]
        return run

    return decorate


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


def address_of(text: str | None, tls: ssl.SSLContext | None = None, *, option: str = "--node") -> Address:
    """Parse the value of --node, or of another `option`. Raises ConfigError.

    None stands for the node that the environment describes, as it does in a node's container.
    """
    if text is None:
        port_text = os.environ.get("RAFTKV_PORT", "")
        # Kubernetes sets this variable to a URL if a Service is named raftkv.
        is_port = port_text.isdecimal() and port_text != "0"
        text = os.environ.get(NODE_VARIABLE) or f"127.0.0.1:{port_text if is_port else DEFAULT_PORT}"
        option = "environment"
    if "://" in text:
        raise ConfigError("takes HOST:PORT, not a URL", source=option)
    try:
        host, port, _ = parse_address(text, for_clients=True)
    except ValueError as refusal:
        raise ConfigError(f"{text!r} {refusal}", source=option) from None
    return Address(host, port, tls)


def duration_ms_of(text: str, *, option: str) -> int:
    """Parse a duration such as 14d. Raises ConfigError."""
    if not (found := re.fullmatch(r"([1-9][0-9]{0,8})([smhd])", text)):
        raise ConfigError(f"expected a duration such as 90s, 30m, 12h or 14d, not {text!r}", source=option)
    return int(found[1]) * {"s": 1, "m": 60, "h": 3600, "d": 86_400}[found[2]] * 1000


def write_result(text: str, value: object, *, is_json: bool) -> None:
    """Write `value` for --json, else `text`."""
    sys.stdout.write(f"{json.dumps(value, indent=2) if is_json else text}\n")
