"""Keeps named byte strings in a directory, or in a bucket of S3, Google Cloud Storage or Azure.

Directories don't go through obstore, whose `LocalStore` syncs nothing and follows any user's symbolic links.
"""

from __future__ import annotations

import os
import re
import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, Protocol

from raftkv.backup.archive.errors import (
    AccessDenied,
    ArchiveCorrupted,
    ArchiveError,
    ObjectMissing,
    StoreUnavailable,
)
from raftkv.engine.offline.owner import become_owner
from raftkv.engine.storage.files import make_directory, sync_directory

INSTALL_ADVICE: Final = "install it with `pip install 'raftkv[backup]'`"
#: By the scheme of a URL: the usual variables with credentials.
CREDENTIALS: Final = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
#: A larger object is uploaded in several requests. Only a huge log entry makes one.
_REQUEST_BYTES_MAX: Final = 16 << 20
#: The folder in which a directory's files are written, before they get their names.
_UNFINISHED: Final = ".unfinished"
#: An unfinished file of this age was left by a killed process.
_ABANDONED_SECONDS: Final = 3600


class Store(Protocol):
    """Names are relative paths. All methods raise StoreUnavailable or AccessDenied."""

    url: str

    def put(self, name: str, content: bytes) -> None:
        """Create or replace an object, atomically and durably."""

    def get(self, name: str, bytes_max: int) -> bytes:
        """Return an object. Raises ObjectMissing, or ArchiveCorrupted if it has more than `bytes_max`."""

    def names(self, directory: str, after: str = "") -> Iterator[str]:
        """Yield the names of all objects below a folder, relative to that folder, in any order.

        Only names that sort after `after` are listed, which saves requests in a large folder.
        """

    def directories(self) -> list[str]:
        """Return the names of the top folders."""

    def delete(self, names: Sequence[str]) -> None:
        """Delete objects durably, in any order. Missing ones are skipped."""

    def become_owner(self) -> None:
        """Drop the privileges of root before it writes; see `raftkv.engine.offline.owner`."""


def open_store(url: str) -> Store:
    """Return the store at a URL or path, without using it yet. Raises ArchiveError."""
    scheme, separator, _ = url.partition("://")
    is_mistyped = re.match(rf"\s*({'|'.join(CREDENTIALS)})(:|;?//)", url, re.IGNORECASE)
    if url and not separator and not is_mistyped:
        return Directory(Path(url))
    if scheme not in CREDENTIALS:
        raise ArchiveError(f"{url!r} is no archive; give a directory, or a URL with s3://, gs:// or az://")
    return Bucket(url)


def _check_size(url: str, size_bytes: int, bytes_max: int) -> None:
    if size_bytes > bytes_max:
        raise ArchiveCorrupted(f"{url} is damaged: it has {size_bytes} bytes, expected at most {bytes_max}")


class Directory:
    """A `Store` of files. The directory is made by the first `put`."""

    def __init__(self, path: Path) -> None:
        self.url = str(path)
        self._path = path.absolute()

    def put(self, name: str, content: bytes) -> None:
        path = self._path / name
        fresh = self._path / _UNFINISHED / f"{secrets.token_hex(8)}.new"
        with self._failures(f"writing {name}"):
            for directory in (fresh.parent, path.parent):
                if not directory.is_dir():
                    make_directory(directory)
            for other in fresh.parent.glob("*.new"):
                with suppress(FileNotFoundError):  # another writer has finished it
                    if other.lstat().st_mtime < time.time() - _ABANDONED_SECONDS:
                        other.unlink()
            try:
                with open(fresh, "xb") as file:
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
                os.replace(fresh, path)
            finally:
                fresh.unlink(missing_ok=True)
            sync_directory(path.parent)

    def get(self, name: str, bytes_max: int) -> bytes:
        with self._failures(f"reading {name}"):
            try:
                file = (self._path / name).open("rb")
            except FileNotFoundError:
                raise ObjectMissing(f"{self.url}/{name}") from None
            with file:
                size_bytes = os.fstat(file.fileno()).st_size
                _check_size(f"{self.url}/{name}", size_bytes, bytes_max)
                return file.read(size_bytes)

    def names(self, directory: str, after: str = "") -> Iterator[str]:
        for name, is_directory in self._list(directory):
            found = (
                (f"{name}/{below}" for below in self.names(f"{directory}/{name}")) if is_directory else [name]
            )
            yield from (each for each in found if each > after)

    def directories(self) -> list[str]:
        return [name for name, is_directory in self._list("") if is_directory and name != _UNFINISHED]

    def delete(self, names: Sequence[str]) -> None:
        with self._failures("deleting"):
            for name in names:
                (self._path / name).unlink(missing_ok=True)
            for directory in {Path(name).parent for name in names}:
                with suppress(FileNotFoundError):
                    sync_directory(self._path / directory)
                # Empty folders go, as in a bucket. The top two levels stay: others may be about to use them.
                for each in (directory, *directory.parents)[:-3]:
                    with suppress(OSError):  # it is not empty
                        (self._path / each).rmdir()

    def become_owner(self) -> None:
        become_owner(self._path)

    def _list(self, directory: str) -> Iterator[tuple[str, bool]]:
        with (
            self._failures("listing"),
            suppress(FileNotFoundError),
            os.scandir(self._path / directory) as entries,
        ):
            yield from [(entry.name, entry.is_dir(follow_symlinks=False)) for entry in entries]

    @contextmanager
    def _failures(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            message = f"{self.url}: {action} failed: {error.strerror or error}"
            if isinstance(error, PermissionError):  # root may have become another user by now
                raise AccessDenied(f"{message}; give user {os.geteuid()} access to the archive") from error
            raise StoreUnavailable(message) from error


class Bucket:
    """A `Store` in object storage. obstore finds the credentials, and repeats failed requests."""

    def __init__(self, url: str) -> None:
        self.url = url.rstrip("/")
        try:
            from obstore.exceptions import BaseError
            from obstore.store import from_url
        except ImportError:
            raise ArchiveError(f"{url} needs the package obstore; {INSTALL_ADVICE}") from None
        self._errors = (BaseError, OSError, ValueError)
        # A bucket with S3 Object Lock refuses uploads without a checksum.
        options: dict[str, Any] = {"checksum_algorithm": "SHA256"} if url.startswith("s3:") else {}
        try:
            # With `client_options`, obstore would ignore variables such as AWS_ALLOW_HTTP and AWS_TIMEOUT.
            self._store = from_url(
                self.url,
                retry_config={
                    "max_retries": 8,
                    "retry_timeout": timedelta(minutes=2),
                    "backoff": {
                        "init_backoff": timedelta(milliseconds=200),
                        "max_backoff": timedelta(seconds=2),
                        "base": 3,
                    },
                },
                **options,
            )
        except self._errors as error:
            raise ArchiveError(f"{url} can't be used: {_reason_of(error)}") from error

    def put(self, name: str, content: bytes) -> None:
        with self._failures(f"writing {name}"):
            self._store.put(name, content, use_multipart=len(content) > _REQUEST_BYTES_MAX, max_concurrency=2)

    def get(self, name: str, bytes_max: int) -> bytes:
        with self._failures(f"reading {name}"):
            try:
                response = self._store.get(name)
            except FileNotFoundError:
                raise ObjectMissing(f"{self.url}/{name}") from None
            _check_size(f"{self.url}/{name}", response.meta["size"], bytes_max)
            return bytes(response.bytes())

    def names(self, directory: str, after: str = "") -> Iterator[str]:
        with self._failures("listing"):
            for page in self._store.list(
                directory, offset=f"{directory}/{after}" if after else None, chunk_size=1000
            ):
                yield from (each["path"].removeprefix(f"{directory}/") for each in page)

    def directories(self) -> list[str]:
        with self._failures("listing"):
            return list(self._store.list_with_delimiter()["common_prefixes"])

    def delete(self, names: Sequence[str]) -> None:
        with self._failures("deleting"):
            try:
                self._store.delete(names)
            except FileNotFoundError:  # unlike S3, the other clouds stop at a missing object
                for name in names:
                    with suppress(FileNotFoundError):
                        self._store.delete(name)

    def become_owner(self) -> None:
        """Do nothing, because a bucket has no local files."""

    @contextmanager
    def _failures(self, action: str) -> Iterator[None]:
        try:
            yield
        except self._errors as error:
            message = f"{self.url}: {action} failed: {_reason_of(error)}"
            credentials = CREDENTIALS[self.url.partition(":")[0]]
            # Every failure of a listing has the same type, so only the text tells them apart.
            if re.search("401 Unauthorized|403 Forbidden", str(error)):
                raise AccessDenied(
                    f"{message}; check the credentials, such as {credentials}, and their rights"
                ) from error
            if "BadScheme" in str(error):
                message += "; an endpoint without TLS needs AWS_ALLOW_HTTP=true"
            elif re.search(r"169\.254\.169\.254|metadata\.google", str(error)):  # the last place to look
                message += f"; no credentials were found, so set {credentials}"
            raise StoreUnavailable(message) from error
        except BaseException as error:
            # obstore panics if it can't build a request. That exception's class can't be imported.
            if type(error).__name__ != "PanicException":
                raise
            raise StoreUnavailable(
                f"{self.url}: {action} failed: {error}; check that the credentials have no line break,"
                " and that an endpoint begins with https:// or http://"
            ) from error


def _reason_of(error: Exception) -> str:
    """Return an error of obstore as one line, without its debugging output and the server's XML."""
    text, _, details = str(error).partition("Debug source:")
    if answer := re.search(r"<Code>(.*?)</Code>\s*<Message>([^<\n]*)", text):
        return f"{answer[1]}: {answer[2].rstrip('.')}"
    text = re.sub(r"\?\S+|, max_retries.*? - ", " ", text)  # a query may hold a token
    causes = re.findall(r'(?:message|error): "(.*)"', details)
    return ": ".join([" ".join(text.split()), *causes[-1:]])
