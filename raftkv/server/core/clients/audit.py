"""The audit log: failed logins, administrative commands that modify state, and commands that destroy data.

It never contains passwords.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

from raftkv.engine.transport.rate_limited_log import RateLimitedLog
from raftkv.server.core.acl.permissions import User
from raftkv.server.core.command_table import WRAPPED_AT, CommandSpec
from raftkv.server.core.commands.data.keys import read_database
from raftkv.server.core.config.runtime import SECRET_NAMES
from raftkv.server.core.resp.replies import CommandError
from raftkv.server.core.session.session import Session

log = logging.getLogger(__name__)

#: Commands that are only logged with one of these first arguments.
_CHANGING_WORDS: Final = {
    b"acl|log": {b"reset"},
    b"raft|backup": {b"begin"},
    b"raft|feed": {b"create", b"drop"},
    b"raft|import": {b"begin", b"reset", b"end"},
    b"raft|shard": {b"init", b"move", b"cancel", b"remove", b"repair", b"shared"},
    b"raft|config": {b"reset", b"local"},
}
#: Commands that destroy data, although they lack the "admin" flag. ONCE may wrap one.
DESTRUCTIVE: Final = frozenset(
    b"flushall flushdb swapdb ft.dropindex function|delete function|flush function|restore once".split()
)
#: Commands that affect only the selected database, which their line therefore names.
_OF_ONE_DATABASE: Final = frozenset((b"flushdb", b"ft.dropindex", b"raft|feed"))
_COMMAND_BYTES_MAX: Final = 512
_REDACTED: Final = b"(redacted)"


class Audit:
    """Writes the audit log (failed logins and administrative commands) at a limited rate."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self._logins_by_host = RateLimitedLog(log, interval_ms=5000, clock_ns=clock_ns)
        # An attacker may have more addresses than `_logins_by_host` remembers.
        self._logins = RateLimitedLog(log, interval_ms=5000, clock_ns=clock_ns, lines_max=20)
        # Limited per command so that a flood of one command does not hide other commands.
        self._commands = RateLimitedLog(log, interval_ms=60_000, clock_ns=clock_ns, lines_max=100)

    def on_failed_login(self, address: str, user: User | None) -> None:
        """Log a failed login from `address` ("host:port").

        `user` is None if the user does not exist. An unknown name is not logged: it may be a password.
        """
        omitted = self._logins_by_host.admit(address.rpartition(":")[0])
        if omitted is None:
            return
        name = None if user is None else _text(user.name)
        text = f"failed login from {address} as {'an unknown user' if name is None else f'user {name}'}"
        if omitted:
            text += f" ({omitted} more from this host suppressed)"
        fields = {"event": "login_failed", "client": address, "user": name, "repeats": omitted}
        self._logins.warn("", text, extra=fields)

    def on_unread_replies(self, address: str) -> None:
        """Log that an unauthenticated client is being closed because it does not read its replies."""
        self._logins.warn("unread", f"closing client {address}: too many unread replies before AUTH")

    def on_writes(self, session: Session, requests: Iterable[tuple[CommandSpec, list[bytes]]]) -> None:
        """Log those of `requests` that destroy data.

        They are logged when they start, because a write can take effect even if its reply is lost.
        """
        db = session.db
        for spec, args in requests:
            if spec.wrapped is not None:
                if spec.wrapped.name in DESTRUCTIVE:
                    self.on_command(session, spec.wrapped, args[WRAPPED_AT:], db)
            elif spec.name in DESTRUCTIVE and spec.name != b"once":
                self.on_command(session, spec, args, db)
            elif "selects_db" in spec.traits:  # in a transaction
                with suppress(CommandError):  # the client gets the error when SELECT itself runs
                    db = read_database(args[1], is_standalone=session.is_standalone)

    def on_script_call(self, user: User, name: bytes, address: str | None, db: int | None) -> None:
        """Log that a script calls the destructive command `name`.

        The leader logs this at once, because the reply may be lost, but it does not know the `address`. The
        client's node logs it again with the address, when it has the reply, but it does not know the `db`.
        """
        who = _text(user.name)
        command = name.decode().upper().replace("|", " ")
        fields = {"event": "admin", "client": address, "user": who, "command": command}
        if address is None:
            text = f"a script of user {who} called {command}"
        else:
            text = f"user {who} at {address} ran a script that called {command}"
        self._write(name, text, fields, db)

    def on_command(
        self, session: Session, spec: CommandSpec, args: list[bytes], db: int | None = None
    ) -> None:
        """Log an accepted command that has the "admin" flag or destroys data, unless it is read-only.

        `db` is the database in which the command runs, if that is not the session's current one.
        """
        words = _CHANGING_WORDS.get(spec.name)
        if "only_reads" in spec.traits or (words and words.isdisjoint(map(bytes.lower, args[2:3]))):
            return
        shown = bytearray(spec.name.upper().replace(b"|", b" "))
        for arg in _without_secrets(spec, args[1 + spec.name.count(b"|") :]):
            shown += b" " + (arg[:_COMMAND_BYTES_MAX] or b'""')
            if len(shown) > _COMMAND_BYTES_MAX:
                shown[_COMMAND_BYTES_MAX:] = b" (truncated)"
                break
        user = _text(session.user.name)
        command = _text(shown)
        text = (
            f"user {user} at {session.connection.address} {'queued' if session.queued else 'sent'} {command}"
        )
        fields = {"event": "admin", "client": session.connection.address, "user": user, "command": command}
        self._write(spec.name, text, fields, session.db if db is None else db)

    def _write(self, name: bytes, text: str, fields: Mapping[str, object], db: int | None) -> None:
        """Log `text` about the command `name`, and add the database if it is known and matters."""
        if db is not None and name in _OF_ONE_DATABASE:
            text += f" in database {db}"
            fields = {**fields, "db": db}
        self._commands.warn(name.decode(), text, logging.INFO, extra=fields)


def _without_secrets(spec: CommandSpec, args: list[bytes]) -> Iterator[bytes]:
    """Yield the arguments `args` of the command `spec`, with secrets redacted. `args` must be valid."""
    for position, arg in enumerate(args):
        if spec.name == b"config|set":
            is_secret = position % 2 == 1 and _text(args[position - 1]).lower() in SECRET_NAMES
            yield _REDACTED if is_secret else arg
        elif spec.name == b"acl|setuser":
            yield arg[:1] + _REDACTED if arg.startswith((b">", b"<", b"#", b"!")) else arg
        elif spec.name == b"function|restore":  # the payload has source code
            yield arg if position else _REDACTED
        elif spec.name == b"raft|shard":  # a repair step may contain user rows
            yield _REDACTED if position and args[0].lower() == b"repair" else arg
        else:
            yield _REDACTED if spec.has_secrets else arg


def _text(data: bytes | bytearray) -> str:
    return data.decode("utf-8", "backslashreplace")
