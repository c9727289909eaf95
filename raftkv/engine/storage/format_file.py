"""Reads and writes the file FORMAT of a data directory, which says which releases can use the directory.

It has one line, "raftkv 6, level <n>, needs raftkv <release>". It is read before anything else, so a release
that does not know the format or the level leaves the directory unchanged.
"""

from __future__ import annotations

import re
from pathlib import Path

from raftkv import __version__
from raftkv.engine.storage.errors import DataDirRefused
from raftkv.engine.storage.files import replace_file
from raftkv.engine.version import FIRST_LEVEL, UnknownLevel, newest_level, release_of

_FORMAT = re.compile(r"raftkv 6, level ([0-9]+), needs raftkv (.+)")
#: FORMAT before the first release. The levels and releases that it names have other meanings.
_DEVELOPMENT_FORMAT = re.compile(
    rb"raftkv ([1-3]|4, level [2-5], needs raftkv 0\.[2-5]\.0|5, level 1, .+)\s*"
)


def refuse_development_format(path: Path) -> None:
    """Raise DataDirRefused if a build from before the first release made the directory. Raises OSError."""
    file = path / "FORMAT"
    if file.is_file() and _DEVELOPMENT_FORMAT.fullmatch(file.read_bytes()):
        raise DataDirRefused(
            path,
            "it was written by a development build from before raftkv 0.1.0, whose format no release reads;"
            " nothing was changed. Use an empty directory. To keep the data, run that build on this"
            " directory, and copy the keys to a new cluster with a client",
        )


def write_level(path: Path, level: int) -> None:
    """Durably replace FORMAT. Raises OSError."""
    replace_file(path / "FORMAT", f"{_line_of(level)}\n".encode())


def read_level(path: Path) -> int:
    """Return the level that FORMAT names. Raises OSError, DataDirRefused."""
    found = (path / "FORMAT").read_bytes().decode(errors="replace").strip()
    match = _FORMAT.fullmatch(found)
    level = int(match[1]) if match else 0
    if match and level > newest_level():
        raise DataDirRefused(path, str(UnknownLevel(level, match[2])))
    if level < FIRST_LEVEL or found != _line_of(level):
        raise DataDirRefused(path, f"raftkv {__version__} does not support its FORMAT {found[:80]!r}")
    return level


def _line_of(level: int) -> str:
    return f"raftkv 6, level {level}, needs raftkv {release_of(level)}"
