"""Writes the log of a node to standard error, as text or JSON; see docs/operate/monitoring.md.

Modules use plain `logging`. A line that operators search for names its event and its numbers in `extra`:

    log.error("no majority: ...", extra={"event": "no_majority", "missing": [2, 3]})

Messages do not name the node that writes them, because the formatter does.
"""

from __future__ import annotations

import json
import logging
import os
from datetime import datetime
from typing import Final, TextIO

from raftkv.engine.config.values import levels_in
from raftkv.server.core.config.settings import ServerConfig

#: The attributes that every log record has. All others come from the logging call's `extra`.
_STANDARD: Final = frozenset([*vars(logging.makeLogRecord({})), "message", "asctime"])
#: The priority of each level in syslog and systemd's journal.
_PRIORITIES: Final = {"CRITICAL": 2, "ERROR": 3, "WARNING": 4, "INFO": 6, "DEBUG": 7}


class LogFormatter(logging.Formatter):
    """Turns a record into one line. In text, a traceback follows on indented lines."""

    def __init__(self) -> None:
        super().__init__()
        self.is_json = False
        #: None until a joining node knows its id.
        self.node_id: int | None = None
        #: The number of this node's shard, or 0 without shards. Log lines show it because node ids repeat
        #: across shards.
        self.shard = 0

    def format(self, record: logging.LogRecord) -> str:
        time = datetime.fromtimestamp(record.created).astimezone().isoformat(timespec="milliseconds")
        module = record.name.removeprefix("raftkv.")
        message = record.getMessage()
        fields = {name: value for name, value in vars(record).items() if name not in _STANDARD}
        if record.exc_info:
            fields["traceback"] = self.formatException(record.exc_info)
        if self.is_json:
            own = {"time": time, "level": record.levelname, "node": self.node_id, "module": module}
            if self.shard:
                own["shard"] = self.shard
            return json.dumps(own | {"message": message} | fields, default=str)
        event = f" [{fields['event']}]" if "event" in fields else ""
        shard = f"shard {self.shard} " if self.shard else ""
        node_id = fields.get("node", self.node_id)
        line = f"{time} {record.levelname} {shard}node {node_id or '?'} {module}{event}: {message}"
        return "\n    ".join(map(_escaped, [line, *fields.get("traceback", "").splitlines()]))


def _escaped(text: str) -> str:
    """Escape what is not printable, so that clients can neither forge lines nor control a terminal."""
    if text.isprintable():
        return text
    return "".join([char if char.isprintable() else ascii(char)[1:-1] for char in text])


def is_logging_to_journal() -> bool:
    """True if standard error is connected to systemd's journal.

    Processes inherit JOURNAL_STREAM even if their output is redirected, so its device and inode must match.
    """
    stream = os.fstat(2)
    return os.environ.get("JOURNAL_STREAM") == f"{stream.st_dev}:{stream.st_ino}"


class _JournalHandler(logging.StreamHandler[TextIO]):
    """Begins each line with its priority, which systemd's journal stores and removes (sd-daemon(3))."""

    def format(self, record: logging.LogRecord) -> str:
        prefix = f"<{_PRIORITIES.get(record.levelname, _PRIORITIES['INFO'])}>"
        return prefix + super().format(record).replace("\n", f"\n{prefix}")


class LogOutput:
    """Sets up `logging` for the process of a node."""

    def __init__(self, config: ServerConfig) -> None:
        self.formatter = LogFormatter()
        self.formatter.node_id = None  # until the node is a member
        self.formatter.shard = config.shard
        #: The levels of `log_levels` that are in force, by module.
        self._levels: dict[str, str] = {}
        handler = _JournalHandler() if is_logging_to_journal() else logging.StreamHandler()
        handler.setFormatter(self.formatter)
        logging.getLogger().addHandler(handler)
        self.adopt(config)

    def set_shard(self, number: int) -> None:
        """Show the shard `number` in each log line from now on.

        The settings do not always tell the number: a running cluster can become shard 1.
        """
        self.formatter.shard = number

    def adopt(self, config: ServerConfig) -> None:
        """Apply the log format and the log levels of `config`."""
        self.formatter.is_json = config.log_format == "json"
        logging.getLogger().setLevel(config.log_level.upper())
        former = self._levels
        self._levels = levels_in(config.log_levels)
        for module, level in (dict.fromkeys(former, "notset") | self._levels).items():
            logging.getLogger(f"raftkv.{module}").setLevel(level.upper())
