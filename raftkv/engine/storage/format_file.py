"""Reads and writes the file FORMAT of a data directory, which says which releases can use the directory.

It has one line, "raftkv 10, level <n>, needs raftkv <release>". It is read before anything else, so a release
that does not know the format or the cluster version leaves the directory unchanged.
"""

from __future__ import annotations

import re
from pathlib import Path

from raftkv import __version__
from raftkv.engine.storage.errors import DataDirRefused
from raftkv.engine.storage.files import replace_file
from raftkv.engine.version import (
    FIRST_CLUSTER_VERSION,
    UnknownClusterVersion,
    newest_cluster_version,
    release_of,
)

_FORMAT = re.compile(r"raftkv 10, level ([0-9]+), needs raftkv (.+)")
#: FORMAT before the first release. The cluster versions and releases that it names have other meanings.
_DEVELOPMENT_FORMAT = re.compile(
    rb"raftkv ([1-3]|4, level [2-5], needs raftkv 0\.[2-5]\.0|[5-9], level 1, .+)\s*"
)
#: A damaged line can look like that of another release, so each refusal ends with this advice.
_IF_DAMAGED = "If no other release has used the directory, FORMAT is damaged: copy it from another node"


def refuse_development_format(path: Path) -> None:
    """Raise DataDirRefused if a build from before the first release made the directory. Raises OSError."""
    file = path / "FORMAT"
    if file.is_file() and _DEVELOPMENT_FORMAT.fullmatch(file.read_bytes()):
        raise DataDirRefused(
            path,
            "it was written by a development build from before raftkv 0.1.0, whose format no release reads;"
            " nothing was changed. Use an empty directory. To keep the data, run that build on this"
            f" directory, and copy the keys to a new cluster with a client. {_IF_DAMAGED}",
        )


def write_format(path: Path, version: int) -> None:
    """Durably replace FORMAT. Raises OSError."""
    replace_file(path / "FORMAT", f"{_line_of(version)}\n".encode())


def read_format(path: Path) -> int:
    """Return the cluster version that FORMAT names. Raises OSError, DataDirRefused."""
    found = (path / "FORMAT").read_bytes().decode(errors="replace").strip()
    match = _FORMAT.fullmatch(found)
    version = int(match[1]) if match else 0
    if match and version > newest_cluster_version():
        raise DataDirRefused(path, f"{UnknownClusterVersion(version, match[2])}. {_IF_DAMAGED}")
    if version < FIRST_CLUSTER_VERSION or found != _line_of(version):
        raise DataDirRefused(
            path, f"raftkv {__version__} does not support its FORMAT {found[:80]!r}. {_IF_DAMAGED}"
        )
    return version


def _line_of(version: int) -> str:
    return f"raftkv 10, level {version}, needs raftkv {release_of(version)}"
