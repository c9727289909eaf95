"""The interface through which long operations report their progress. `raftkv.cli.output` displays it."""

from __future__ import annotations

from typing import Final

#: The unit of progress that is displayed as a size.
BYTES: Final = "bytes"


class Reporter:
    """Receives progress and messages, from any thread. This base class discards them."""

    def progress(self, task: str, done: int, total: int, /, *, unit: str = "", detail: str = "") -> None:
        """Report that `done` of `total` units of a task are complete. `total` is 0 if it is unknown.

        Calls with the same `task` update one progress bar. `unit` is `BYTES`, or a plural such as "keys".
        """

    def message(self, text: str) -> None:
        """Report an event or a warning."""

    def waiting(self, reason: str) -> None:
        """Report why the operation can't continue yet. A polling loop may repeat the same reason."""


SILENT: Final = Reporter()
