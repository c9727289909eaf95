"""Writes, reads and verifies backups on disk. A backup is a snapshot in a directory or in one tar file.

    BACKUP      JSON: which node and cluster it is from, and when it was made, with a checksum
    manifest    see `state.manifest`: the snapshot's last log entry, and the files' digests
    files/...   the files of a RocksDB database

An unfinished backup is in "<name>.part/", where an interrupted download can resume. It gets its final name
when it is complete, verified and durable. All functions block on the disk.
"""

from __future__ import annotations

import hashlib
import os
import tarfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from typing import IO, Any, Final

from raftkv.engine.offline.owner import open_as_caller
from raftkv.engine.storage.errors import StorageFailure, disk_failures
from raftkv.engine.storage.files import (
    decode_fields,
    encode_fields,
    remove_tree,
    replace_file,
    sync_directory,
)
from raftkv.engine.storage.rocks import is_data_lost
from raftkv.engine.storage.state.incoming import IncomingSnapshot
from raftkv.engine.storage.state.manifest import DIGEST_BYTES, MANIFEST_BYTES_MAX, Manifest, SnapshotFile
from raftkv.engine.storage.state.verify import verify_table
from raftkv.raft.types import ProtocolError

#: Progress callback: (bytes done, bytes in total).
OnBytes = Callable[[int, int], None]

#: Development builds before release 0.1.0 wrote the lower formats.
_FORMAT: Final = 4
_INFO: Final = "BACKUP"
_MANIFEST: Final = "manifest"
FILES: Final = "files"
TAR_SUFFIX: Final = ".tar"
_INFO_BYTES_MAX: Final = 1 << 16
_PIECE_BYTES: Final = 1 << 20
#: Exceptions that tarfile raises for a damaged file; the last two for a size that is far too large.
_TAR_FAILURES: Final = (tarfile.TarError, OverflowError, MemoryError)


class BackupDamaged(Exception):
    """The backup is damaged, or the path holds no backup."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(f"backup {path}: {reason}")
        self.reason = reason


@dataclass(frozen=True, slots=True)
class BackupInfo:
    """The content of the file BACKUP."""

    cluster_id: str
    node_id: int
    #: Unix time in milliseconds, by the clock of the machine that fetched the backup.
    made_ms: int
    #: Of raftkv.
    version: str

    def encode(self) -> bytes:
        """Return the content of the file BACKUP, with the number of the format and a checksum."""
        return encode_fields({"format": _FORMAT, **asdict(self)})


def _info_of(fields: dict[str, Any]) -> BackupInfo:
    if fields["format"] in range(1, _FORMAT):
        raise ValueError(
            "it was made by a development build from before raftkv 0.1.0, whose format no release reads. To"
            " keep the data, restore it with that build, and copy the keys to a new cluster with a client"
        )
    if fields["format"] != _FORMAT:
        raise ValueError(f"its format is {fields['format']}, but this version supports {_FORMAT}")
    return BackupInfo(
        str(fields["cluster_id"]), int(fields["node_id"]), int(fields["made_ms"]), str(fields["version"])
    )


# --- writing ------------------------------------------------------------------------------------


class BackupWriter:
    """Receives a backup and gives it its final name."""

    def __init__(self, target: Path, manifest: Manifest) -> None:
        """Begin a backup, or resume an earlier attempt. `target` must not exist.

        Raises SnapshotRefused if the disk has no room for it, StorageFailure.
        """
        self._target = target
        self._part = part_of(target)
        with disk_failures(f"writing the backup {target}"):
            self._part.mkdir(exist_ok=True)
        # A tar file needs room for a second copy of the files. No node needs free space here.
        copied_bytes = manifest.size_bytes if target.suffix == TAR_SUFFIX else 0
        self.incoming = IncomingSnapshot(self._part, manifest, reserved_bytes=copied_bytes)

    def finish(self, info: BackupInfo) -> None:
        """Give the backup its final name. Raises StorageFailure."""
        assert self.incoming.is_finished, "the backup was not verified"
        whole = self.incoming.path
        with disk_failures(f"writing the backup {self._target}"):
            replace_file(whole / _INFO, info.encode())
            if self._target.suffix == TAR_SUFFIX:
                whole = self._write_tar(whole)
            os.rename(whole, self._target)
            sync_directory(self._target.absolute().parent)
            remove_tree(self._part)

    def _write_tar(self, whole: Path) -> Path:
        """Write the tar file. BACKUP and the manifest come first, since readers need them for the rest."""
        path = self._part / "backup.tar"
        with open(path, "wb") as target:
            with tarfile.open(fileobj=target, mode="w", format=tarfile.PAX_FORMAT) as tar:
                files = (f"{FILES}/{file.name}" for file in self.incoming.manifest.files)
                for name in (_INFO, _MANIFEST, *files):
                    tar.add(whole / name, arcname=name)
            target.flush()
            os.fsync(target.fileno())
        return path


def part_of(target: Path) -> Path:
    """Return the directory of an unfinished backup."""
    return target.with_name(target.name + ".part")


# --- reading ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Backup:
    """An open backup, from `opened_backup`. Its files are verified only when they are read."""

    path: Path
    info: BackupInfo
    manifest: Manifest
    _open: Callable[[str], IO[bytes]]

    def pieces(self, file: SnapshotFile) -> Iterator[bytes]:
        """Yield a file's content in pieces. Verify the size and digest after the last piece.

        Raises BackupDamaged.
        """
        digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
        size_bytes = 0
        try:
            with self._open(f"{FILES}/{file.name}") as source:
                while piece := source.read(_PIECE_BYTES):
                    size_bytes += len(piece)
                    if size_bytes > file.size_bytes:
                        break
                    digest.update(piece)
                    yield piece
        except (OSError, KeyError, *_TAR_FAILURES) as error:
            raise BackupDamaged(self.path, f"{file.name} can't be read: {error}") from error
        if size_bytes != file.size_bytes:
            found = f"{size_bytes} bytes" if size_bytes < file.size_bytes else "more bytes"
            raise BackupDamaged(self.path, f"{file.name} has {found}, expected {file.size_bytes}")
        if digest.digest() != file.digest:
            raise BackupDamaged(self.path, f"the content of {file.name} has changed since it was written")


@contextmanager
def opened_backup(path: Path, *, inside: str = "") -> Iterator[Backup]:
    """Open a backup and read its BACKUP file and manifest. Raises BackupDamaged, OSError.

    With `inside`, the backup is that subdirectory of the directory or tar file.
    """
    with _opened(path) as open_file:
        yield _backup_of(path / inside, lambda name: open_file(str(PurePosixPath(inside, name))))


def read_small_file(path: Path, name: str, bytes_max: int) -> bytes | None:
    """Return the beginning of a file in a directory or tar file. None if it is missing. Raises as above."""
    with _opened(path) as open_file:
        try:
            with open_file(name) as file:
                return file.read(bytes_max)
        except (FileNotFoundError, KeyError):
            return None
        except _TAR_FAILURES as error:
            raise BackupDamaged(path, f"it can't be read: {error}") from error


@contextmanager
def _opened(path: Path) -> Iterator[Callable[[str], IO[bytes]]]:
    """Yield a function that opens the files in a directory or tar file."""
    try:
        file = open_as_caller(path)
    except IsADirectoryError:
        file = None
    except (FileNotFoundError, NotADirectoryError):
        raise BackupDamaged(path, "there is no such file or directory") from None
    if file is None:
        yield lambda name: open_as_caller(path / name)
        return
    with file:
        try:
            # Compressed files are refused: a small one from an attacker could expand without a limit.
            tar = tarfile.open(fileobj=file, mode="r:")  # noqa: SIM115 - it is closed below
        except _TAR_FAILURES as error:
            raise BackupDamaged(path, f"it is neither a directory nor a tar file: {error}") from error
        with tar:
            yield lambda name: _member(tar, name)


def _member(tar: tarfile.TarFile, name: str) -> IO[bytes]:
    found = tar.getmember(name)
    # Only regular files: a link could lead to any file on this machine, or to itself.
    member = tar.extractfile(found) if found.isreg() else None
    if member is None:
        raise KeyError(f"{name} is not a file")
    return member


def _backup_of(path: Path, open_file: Callable[[str], IO[bytes]]) -> Backup:
    name = _INFO
    try:
        with open_file(_INFO) as file:
            info = decode_fields(file.read(_INFO_BYTES_MAX), _info_of)
        name = _MANIFEST
        with open_file(_MANIFEST) as file:
            manifest = Manifest.decode(file.read(MANIFEST_BYTES_MAX + 1))
    except (OSError, KeyError, ValueError, ProtocolError, *_TAR_FAILURES) as error:
        raise BackupDamaged(path, f"{name} can't be read: {error}") from error
    return Backup(path, info, manifest, open_file)


def verify_backup(backup: Backup, on_bytes: OnBytes) -> list[str]:
    """Read the whole backup, and return a description of each damaged file. Empty if it is intact.

    RocksDB can't read inside a tar file. So one file at a time is copied to the system's temporary
    directory. Raises OSError or StorageFailure if that directory can't be used.
    """
    faults = []
    done = 0
    for file in backup.manifest.files:
        try:
            with TemporaryDirectory() as scratch, open(Path(scratch, file.name), "wb") as copy:
                for piece in backup.pieces(file):
                    copy.write(piece)
                    done += len(piece)
                    on_bytes(done, backup.manifest.size_bytes)
                copy.flush()
                if file.is_table:
                    verify_table(Path(copy.name), scratch=Path(scratch))
        except BackupDamaged as fault:
            faults.append(fault.reason)
        except StorageFailure as failure:
            if not is_data_lost(failure):
                raise
            faults.append(str(failure))
    return faults


def has_exact_files(backup: Backup) -> bool:
    """True if a directory has all files of its backup, in their sizes, and no others. Raises OSError."""
    listed = {backup.path / FILES / file.name: file.size_bytes for file in backup.manifest.files}
    found = set(backup.path.rglob("*")) - {backup.path / name for name in (_INFO, _MANIFEST, FILES)}
    return {path: path.lstat().st_size for path in found} == listed
