"""Reads and writes the file FORMAT of a data directory, which says which releases can use the directory.

It is read before anything else, so a release that does not know the format or the cluster version leaves the
directory unchanged. Every release must write it with `files.encode_fields`, and with at least today's fields.
The checksum tells a file of a newer release from a damaged one, which a node repairs.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from raftkv import __version__
from raftkv.engine.storage.errors import DataDirRefused
from raftkv.engine.storage.files import decode_fields, encode_fields, read_file, replace_file
from raftkv.engine.version import UnknownClusterVersion, newest_cluster_version, release_of

_FORMAT: Final = 12


def refuse_development_format(path: Path) -> None:
    """Raise DataDirRefused if a build from before the first release made the directory. Raises OSError."""
    file = path / "FORMAT"
    if file.is_file() and read_file(file).startswith(b"raftkv "):
        raise DataDirRefused(
            path,
            "it was written by a development build from before raftkv 0.1.0, whose format no release reads;"
            " nothing was changed. Use an empty directory. To keep the data, run that build on this"
            " directory, and copy the keys to a new cluster with a client",
        )


def write_format(path: Path, version: int) -> None:
    """Durably replace FORMAT. Raises OSError."""
    content = encode_fields({"format": _FORMAT, "level": version, "needs": release_of(version)})
    replace_file(path / "FORMAT", content)


def read_format(path: Path) -> int:
    """Return the cluster version that FORMAT names. Raises OSError, DataDirRefused."""
    try:
        number, version, release = decode_fields(
            read_file(path / "FORMAT"),
            lambda fields: (int(fields["format"]), int(fields["level"]), str(fields["needs"])),
        )
    except (FileNotFoundError, ValueError) as error:
        raise DataDirRefused(
            path,
            "its FORMAT file is missing or damaged (a copy from another node can replace it)",
            is_data_loss=(path / "IDENTITY").exists(),  # otherwise the directory may not be raftkv's
        ) from error
    if number != _FORMAT:
        raise DataDirRefused(
            path, f"raftkv {__version__} does not support its format {number}; use raftkv {release}"
        )
    if version > newest_cluster_version():
        raise DataDirRefused(path, str(UnknownClusterVersion(version, release)))
    return version
