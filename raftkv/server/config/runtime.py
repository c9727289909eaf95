"""Implements CONFIG GET, SET and REWRITE: shows and changes the settings of a running node.

Settings have Redis's parameter names. A setting that Redis does not have has its own name, with dashes. Redis
parameters that raftkv can't change are shown with their fixed values; see also `tuning`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from raftkv.engine.config.runtime import RuntimeSettings
from raftkv.engine.config.settings import ConfigError
from raftkv.engine.config.values import Choice, Flag, Integer, Kind, Password, Size
from raftkv.server.config.settings import ServerConfig
from raftkv.server.config.sources import SETTINGS, Setting, read_toml, toml_value
from raftkv.server.config.tuning import OLDER_NAMES, TUNING

#: Parameters that clients and tools ask for, but that have a fixed value here (redis CONFIG GET). CONFIG SET
#: refuses other values, unless the parameter is in `TUNING`. CONFIG GET shows the true value even then.
_FIXED: Mapping[str, str] = {
    "appendfsync": "always",
    "appendonly": "yes",
    "cluster-allow-reads-when-down": "no",
    "cluster-enabled": "yes",
    "cluster-require-full-coverage": "yes",
    "databases": "1",
    "latency-tracking": "yes",
    "latency-tracking-info-percentiles": "50 99 99.9",
    "maxmemory": "0",
    "maxmemory-policy": "noeviction",
    "replica-read-only": "yes",
    "save": "",
    "slave-read-only": "yes",
}

_OTHER_NAMES: Mapping[str, tuple[str, ...]] = {"script_ms_max": ("busy-reply-threshold", "script-ms-max")}
_BY_NAME: Mapping[str, Setting] = {
    name: setting for setting in SETTINGS for name in (setting.redis_name, *_OTHER_NAMES.get(setting.key, ()))
}
#: CONFIG GET shows these only if they are named without a pattern (redis HIDDEN_CONFIG).
HIDDEN_NAMES = frozenset(setting.redis_name for setting in SETTINGS if setting.is_hidden)
#: No log may show the values of these.
SECRET_NAMES = frozenset(setting.redis_name for setting in SETTINGS if isinstance(setting.kind, Password))
#: This parameter is only checked here. Its value is part of the replicated state.
EVENTS_SETTING = "notify-keyspace-events"
_OUTPUT_LIMITS = "client-output-buffer-limit"
_OUTPUT_LIMIT_KEYS = ("output_buffer_bytes_max", "output_buffer_soft_bytes_max", "output_buffer_soft_s")
_REDIS_LOG_LEVELS: Mapping[str, str] = {
    "debug": "debug",
    "verbose": "info",
    "notice": "info",
    "warning": "warning",
    "error": "error",
    "info": "info",
}


class SettingRefused(Exception):
    """CONFIG SET failed and changed nothing. The text is the error reply, including its prefix."""


class ServerSettings(RuntimeSettings):
    """The current settings of a running server, and the CONFIG commands that show and change them."""

    config: ServerConfig

    def __init__(
        self,
        config: ServerConfig,
        *,
        path: Path | None = None,
        room_for_clients: Callable[[int], int] = lambda wanted: wanted,
    ) -> None:
        """`room_for_clients` returns how many of a wanted number of clients the system can handle."""
        super().__init__(config)
        #: The configuration file, for CONFIG REWRITE. None if there is none.
        self.path = path
        #: True once CONFIG SET has changed the password. Only then does CONFIG REWRITE write it, so that a
        #: password from the environment never gets into the file.
        self._was_password_set = False
        #: Loads the certificates for changed TLS settings before they are adopted. Raises ConfigError.
        self.prepare_tls: Callable[[ServerConfig], None] = lambda _config: None
        self._room_for_clients = room_for_clients
        #: The values of the parameters without an effect, by their current names.
        self._tuning = {name: default for name, (_, default) in TUNING.items()}

    def set(self, *words: str) -> None:
        """Change parameters atomically: name, value, name, value ... (redis CONFIG SET)."""
        if changed := self.changed_by(*words):
            self._was_password_set |= changed.requirepass != self.config.requirepass
            self.adopt(changed)
        for given, value in zip(words[::2], words[1::2], strict=True):
            if name := _tuning_name(given):
                self._tuning[name] = _tuning_value(given, value)

    def changed_by(self, *words: str) -> ServerConfig | None:
        """Return the settings that `set` would adopt. None if it names none of them.

        Like Redis, this checks all names before any value. Raises SettingRefused.
        """
        pairs = list(zip(words[::2], words[1::2], strict=True))
        seen: set[str] = set()
        for given, _ in pairs:
            _check_name(given)
            if given.lower() in seen:
                raise _refused(given, "duplicate parameter")
            seen.add(given.lower())
        changes: dict[str, object] = {}
        for given, value in pairs:
            changes.update(_change_of(given.lower(), value))
        if not changes:
            return None
        if "requirepass" in changes and self.config.requirepass_file:
            raise _refused("requirepass", f"it comes from {self.config.requirepass_file}; change that file")
        try:
            changed = replace(self.config, **changes)  # type: ignore[arg-type]  # read by their kinds
        except ConfigError as refusal:
            raise _refused(refusal.key or "?", refusal.reason) from None
        room = self._room_for_clients(changed.clients_max)
        if changed.clients_max > max(room, self.config.clients_max):
            reason = "The operating system is not able to handle the specified number of clients, try with"
            raise _refused("maxclients", f"{reason} {room}")
        if tls_keys := [key for key in changes if key.startswith("tls_")]:
            try:
                self.prepare_tls(changed)
            except ConfigError as refusal:
                raise _refused(tls_keys[0].replace("_", "-"), str(refusal)) from None
        return changed

    def rewritten(self, data: bytes, *, name: str) -> bytes:
        """Return a configuration file's bytes, updated to the current settings (redis CONFIG REWRITE).

        Only runtime settings that differ from the file, or from their default if the file does not have them,
        get a new line. Everything else stays, including comments. Raises ConfigError if that is impossible.
        """
        table = read_toml(data, name=name)
        changes: dict[str, object] = {}
        for setting in SETTINGS:
            value = getattr(self.config, setting.key)
            written = setting.kind.check(table[setting.key]) if setting.key in table else setting.default
            if setting.is_runtime and value != written:
                changes[setting.key] = value
        if not self._was_password_set:
            changes.pop("requirepass", None)
        text = data.decode()
        for key, value in changes.items():
            text = _with_line(text, key, toml_value(value))
        try:
            is_right = read_toml(text.encode(), name=name) == {**table, **changes}
        except ConfigError:
            is_right = False
        if not is_right:
            raise ConfigError("can't be changed automatically; edit it by hand", source=name)
        return text.encode()

    def shown(self) -> dict[str, str]:
        """Return the values of all parameters by name, ordered by name (redis CONFIG GET)."""
        shown = {**self._tuning, **_FIXED}
        shown |= {older: shown[name] for older, name in OLDER_NAMES.items()}
        for name, setting in _BY_NAME.items():
            value = getattr(self.config, setting.key)
            if isinstance(setting.kind, Flag):
                shown[name] = "yes" if value else "no"
            else:
                shown[name] = setting.kind.show(value)
        shown["requirepass"] = self.config.requirepass and "(hidden)"
        if self.config.log_level == "info":
            shown["loglevel"] = "notice"
        normal = " ".join(str(getattr(self.config, key)) for key in _OUTPUT_LIMIT_KEYS)
        shown[_OUTPUT_LIMITS] = f"normal {normal} slave 0 0 0 pubsub {32 << 20} {8 << 20} 60"
        return dict(sorted(shown.items()))


def _check_name(given: str) -> None:
    """Raise SettingRefused if a parameter does not exist or can't change while the node runs."""
    name = given.lower()
    if _tuning_name(name) or name in _FIXED or name in (_OUTPUT_LIMITS, EVENTS_SETTING):
        return
    setting = _BY_NAME.get(name)
    if setting is None:
        shown = given.partition("\0")[0]  # Redis prints it as a C string
        raise SettingRefused(f"ERR Unknown option or number of arguments for CONFIG SET - '{shown}'")
    if not setting.is_runtime:
        raise _refused(given, "can't set immutable config")


def _change_of(name: str, value: str) -> dict[str, object]:
    """Return the settings to change for a parameter whose name is checked, none for a fixed one."""
    if _tuning_name(name):
        _tuning_value(name, value)
        return {}
    if name in _FIXED:
        if value.lower() != _FIXED[name]:
            raise _refused(name, f"raftkv only supports {_FIXED[name]!r}")
        return {}
    if name == _OUTPUT_LIMITS:
        return _output_limits(value)
    if name == EVENTS_SETTING:
        event_flags(value)
        return {}
    if name == "loglevel":
        if value.lower() not in _REDIS_LOG_LEVELS:
            words = ", ".join(_REDIS_LOG_LEVELS)
            raise _refused(name, f"argument(s) must be one of the following: {words}")
        return {"log_level": _REDIS_LOG_LEVELS[value.lower()]}
    setting = _BY_NAME[name]
    return {setting.key: _parsed(name, setting.kind, value)}


def _tuning_name(given: str) -> str:
    """Return the current name of a parameter without an effect, or "" for all other parameters."""
    name = OLDER_NAMES.get(given.lower(), given.lower())
    return name if name in TUNING else ""


def _tuning_value(given: str, value: str) -> str:
    """Return the value of a parameter without an effect as CONFIG GET shows it. Raises SettingRefused."""
    kind, _ = TUNING[_tuning_name(given)]
    word = value.lower()
    if isinstance(kind, Flag) and word not in ("yes", "no"):
        raise _refused(given, "argument must be 'yes' or 'no'")
    if isinstance(kind, Choice) and word not in kind.choices:
        raise _refused(given, f"argument(s) must be one of the following: {', '.join(kind.choices)}")
    parsed = _parsed(given, kind, word)
    return str(parsed) if isinstance(kind, Integer) else word


def event_flags(value: str) -> str:
    """Return a value of `notify-keyspace-events` as CONFIG GET shows it. Raises SettingRefused."""
    if not re.fullmatch("[Ag$lshzxeKEtmdn]{0,1024}", value):
        raise _refused(EVENTS_SETTING, "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")
    if "m" in value:
        raise _refused(EVENTS_SETTING, "raftkv does not report key misses ('m')")
    usual = "g$lshzxetd"
    letters = value.replace("A", usual)
    return "".join([each for each in usual + "nKE" if each in letters]).replace(usual, "A")


def _with_line(text: str, key: str, literal: str) -> str:
    """Return a TOML text with a new value for a top-level key, in its old line or after all other keys."""
    table = re.search(r"^[ \t]*\[", text, re.MULTILINE)
    end = len(text) if table is None else table.start()
    head = text[:end]
    tail = text[end:]
    # Strings come first, because a # inside a string does not begin a comment.
    old = r""" "(?:[^"\\\n]|\\.)*" | '[^'\n]*' | [^"'\#\s]+ """
    line = re.compile(
        rf"^([ \t]*{key}[ \t]*=[ \t]*)(?:{old})([ \t]*(?:\#.*)?\r?)$", re.MULTILINE | re.VERBOSE
    )
    changed, count = line.subn(lambda found: f"{found[1]}{literal}{found[2]}", head)
    if count:
        return changed + tail
    body = head.rstrip()
    blank = head[len(body) :] or "\n"
    return f"{body}\n{key} = {literal}{blank}{tail}" if body else f"{key} = {literal}\n{head}{tail}"


def _refused(name: str, reason: str) -> SettingRefused:
    return SettingRefused(f"ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}")


def _parsed(name: str, kind: Kind, value: str) -> object:
    """Return the parsed value. Raises SettingRefused with Redis's error messages."""
    try:
        return kind.parse(value)
    except ValueError:
        reason = f"argument must be {kind.allowed}"
    if isinstance(kind, Size) and not value[:1].isdecimal():
        reason = "argument must be a memory value"
    elif type(kind) is Integer and not value.removeprefix("-").isdecimal():
        reason = "argument couldn't be parsed into an integer"
    elif isinstance(kind, Integer):
        reason = f"argument must be between {kind.first} and {kind.last} inclusive"
    raise _refused(name, reason)


def _output_limits(value: str) -> dict[str, object]:
    """Parse one or more `<class> <hard> <soft> <seconds>` (redis setConfigOcl).

    Only the class `normal` has an effect. There are no replicas, and subscribers have fixed limits.
    """
    words = value.split(" ") if value else []
    if len(words) % 4:
        raise _refused(_OUTPUT_LIMITS, "Wrong number of arguments in buffer limit configuration.")
    changes: dict[str, object] = {}
    for place in range(0, len(words), 4):
        kind, hard, soft, seconds = words[place : place + 4]
        if kind.lower() not in ("normal", "pubsub", "slave", "replica"):
            raise _refused(_OUTPUT_LIMITS, "Invalid client class specified in buffer limit configuration.")
        try:
            limits = {
                key: _BY_NAME[key.replace("_", "-")].kind.parse(text)
                for key, text in zip(_OUTPUT_LIMIT_KEYS, (hard, soft, seconds), strict=True)
            }
        except ValueError:
            reason = "Error in hard, soft or soft_seconds setting in buffer limit configuration."
            raise _refused(_OUTPUT_LIMITS, reason) from None
        if kind.lower() == "normal":
            changes = limits
    return changes
