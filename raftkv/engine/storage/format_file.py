"""Reads and writes a data directory's FORMAT file, which determines the releases that can use the directory.

The file is read first, so a release that does not support the format or the cluster version leaves the
directory unchanged. Every release must write it with `files.encode_fields`, and keep the current fields.
A checksum lets a node tell a corrupt file, which it can recover from, from one written by a newer release.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from raftkv import __version__
from raftkv.engine.storage.errors import DataDirRefused
from raftkv.engine.storage.files import decode_fields, encode_fields, read_file, replace_file
from raftkv.engine.version import UnknownClusterVersion, newest_cluster_version, release_of

_FORMAT: Final = 13
_DEVELOPMENT_TEXT: Final = (
    "unsupported format, written by a development build from before raftkv 0.1.0;"
    " nothing was changed. Use an empty directory. To keep the data, run that build on this"
    " directory and copy the keys to a new cluster with a client"
)


def refuse_development_format(path: Path) -> None:
    """Raise DataDirRefused if a pre-release build created the data directory. I/O errors propagate."""
    file = path / "FORMAT"
    if file.is_file() and read_file(file).startswith(b"raftkv "):
        raise DataDirRefused(path, _DEVELOPMENT_TEXT)


def write_format(path: Path, version: int) -> None:
    """Durably write the FORMAT file for the given cluster version. Raises OSError."""
    content = encode_fields({"format": _FORMAT, "level": version, "needs": release_of(version)})
    replace_file(path / "FORMAT", content)


def read_format(path: Path) -> int:
    """Return the cluster version recorded in a data directory's FORMAT file.

    Raises DataDirRefused if the file is missing, corrupt or unsupported. I/O errors propagate.
    """
    try:
        number, version, release = decode_fields(
            read_file(path / "FORMAT"),
            lambda fields: (int(fields["format"]), int(fields["level"]), str(fields["needs"])),
        )
    except (FileNotFoundError, ValueError) as error:
        raise DataDirRefused(
            path,
            "FORMAT file is missing or corrupt (you can copy it from another node)",
            is_data_loss=(path / "IDENTITY").exists(),  # otherwise the directory may not be raftkv's
        ) from error
    if number < _FORMAT:
        raise DataDirRefused(path, _DEVELOPMENT_TEXT)
    if number > _FORMAT:
        raise DataDirRefused(
            path, f"raftkv {__version__} does not support format {number}; use raftkv {release}"
        )
    if version > newest_cluster_version():
        raise DataDirRefused(path, str(UnknownClusterVersion(version, release)))
    return version
