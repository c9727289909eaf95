"""CONFIG: shows and changes the settings of `config.runtime`, and resets the node's counters."""

from __future__ import annotations

from typing import Final

from raftkv.server.command_table import CommandSpec, decode_text
from raftkv.server.commands.specs import container, row
from raftkv.server.config.runtime import EVENTS_SETTING, HIDDEN_NAMES, SettingRefused, event_flags
from raftkv.server.keyspace.databases import DATABASE_COUNT
from raftkv.server.keyspace.glob import GLOB_BYTES_MAX, compile_glob
from raftkv.server.keyspace.layout import EVENTS_ROW
from raftkv.server.resp.replies import OK, SYNTAX_ERROR, Error, Reply, printable
from raftkv.server.session.auth import default_user
from raftkv.server.session.session import ConfigNotWritten, Session

SET_EVENTS_NAME: Final = b"\x00set-events"
_PATTERNS_TOO_LONG = Error(f"ERR the patterns together are longer than {GLOB_BYTES_MAX} bytes")
#: Bytes that make a word a pattern instead of a name.
_GLOB_BYTES = b"*?[\\"


#: Values for clients of the standalone listener.
_STANDALONE: Final = {b"cluster-enabled": b"no", b"databases": b"%d" % DATABASE_COUNT}


def on_get(session: Session, args: list[bytes]) -> Reply:
    """Return the parameters whose names match any of the glob patterns."""
    values = {
        name.encode(): value.encode("utf-8", "surrogateescape")
        for name, value in session.node.settings.shown().items()
    }
    values[EVENTS_SETTING.encode()] = session.node.keyspace.rows.get(EVENTS_ROW) or b""
    if session.is_standalone:
        values |= _STANDALONE
    words = [arg.lower() for arg in args[2:]]
    found = {word: values[word] for word in words if word in values}
    patterns = [word for word in words if any(byte in word for byte in _GLOB_BYTES)]
    if sum(map(len, patterns)) > GLOB_BYTES_MAX:
        return _PATTERNS_TOO_LONG
    for name in HIDDEN_NAMES:
        values.pop(name.encode(), None)
    for pattern in patterns:
        matches = compile_glob(pattern).fullmatch
        found.update((name, value) for name, value in values.items() if matches(name))
    return found


def on_set(session: Session, args: list[bytes], *, only_checks: bool = False) -> Reply:
    """Change all given parameters, or none if one is refused."""
    words = [decode_text(word) for word in args[2:]]
    if len(words) % 2:
        return SYNTAX_ERROR
    if "requirepass" in map(str.lower, words[::2]) and not default_user(session.node).uses_requirepass:
        return Error("ERR the default user has its own passwords now: change them with ACL SETUSER default")
    try:
        settings = session.node.settings
        (settings.changed_by if only_checks else settings.set)(*words)
    except SettingRefused as refused:
        return Error(printable(str(refused).encode("utf-8", "surrogateescape"), 1024))
    return OK


def replicated_change(session: Session, args: list[bytes]) -> list[bytes] | None:
    """Return the write that must succeed before `on_set` runs. None if no write is needed or allowed."""
    names = [arg.lower() for arg in args[2::2]]
    name = EVENTS_SETTING.encode()
    if name not in names or on_set(session, args, only_checks=True) is not OK:
        return None
    flags = event_flags(decode_text(args[3 + 2 * names.index(name)]))
    return [SET_EVENTS_NAME, flags.encode()]


def on_resetstat(session: Session, _args: list[bytes]) -> Reply:
    session.node.reset_statistics()
    return OK


def on_rewrite(session: Session, _args: list[bytes]) -> Reply:
    """Write the current settings to the configuration file that the node was started with."""
    try:
        session.node.rewrite_config()
    except ConfigNotWritten as refused:
        return Error("ERR " + printable(str(refused).encode("utf-8", "surrogateescape"), 1024))
    return OK


COMMANDS: tuple[CommandSpec, ...] = (
    container(
        "config",
        row("config|get", -3, on_get, "admin noscript loading stale"),
        row("config|set", -4, on_set, "admin noscript loading stale", traits=["changes_config"]),
        row("config|resetstat", 2, on_resetstat, "admin noscript loading stale"),
        row("config|rewrite", 2, on_rewrite, "admin noscript loading stale"),
    ),
)
