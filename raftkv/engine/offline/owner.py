"""Lets root work in another user's directory, without lending that user any of root's rights.

An operator runs `raftkv recover` as root, in a directory of the node's user. Files that root creates there
would be unreadable for the node. Worse, that user can replace any name by a symbolic link at any moment:
with LOCK pointing to /etc/shadow, root would truncate that file. A `chown` afterwards cures only the first
fault. So the process takes the user's identity for the work, and the kernel refuses what the user may not do.

Root's rights are used only to find the owner and to open a backup, which that user may be unable to read.
Both follow only root's own links. For any caller but root, this module changes nothing.
"""

from __future__ import annotations

import ctypes
import errno
import importlib
import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Final

from raftkv.engine.storage.errors import DataDirRefused
from raftkv.engine.storage.files import make_directory
from raftkv.engine.system import check_root_is_supported

#: Number of symbolic links in one path, as in Linux.
_LINKS_MAX: Final = 40
#: rocksdict, sockets and asyncio import these at their first use. The owner may be unable to read them, as
#: with a Python that is installed in root's home.
_LATE_MODULES: Final = ("pickle", "encodings.idna", "concurrent.futures.thread")


@contextmanager
def as_owner(directory: Path) -> Iterator[None]:
    """If root runs this process, give all its threads the identity of the directory's owner meanwhile.

    For a missing directory, the owner of the nearest existing parent counts. Raises PermissionError if the
    path has another user's symbolic link, or if the owner can't reach the directory. Raises OSError.
    """
    with ExitStack() as stack:
        if os.geteuid() == 0:
            check_root_is_supported()
            directory = directory.absolute()
            existing = next(each for each in (directory, *directory.parents) if os.path.lexists(each))
            with _resolved(existing) as steps:
                found = os.fstat(steps[-1][1])
            if not _belongs_to_root(found):
                for name in _LATE_MODULES:
                    importlib.import_module(name)
                groups = _groups_of(found)
                stack.callback(os.setgroups, os.getgroups())
                os.setgroups(groups)
                stack.callback(os.setegid, os.getegid())
                os.setegid(groups[0])
                stack.callback(os.seteuid, 0)
                os.seteuid(found.st_uid)
                if not os.path.exists(existing):
                    raise PermissionError(
                        f"root works in {existing} as its owner, user {found.st_uid}, who can't reach it:"
                        " move it, or let that user enter the directories above it"
                    )
        yield


@contextmanager
def as_owner_of_data(path: Path, *, create: bool = False) -> Iterator[None]:
    """Like `as_owner`, for a data directory. With `create`, a missing directory is made.

    Also raises DataDirRefused if the directory belongs to root, but another user could put links into it or
    replace it.
    """
    with as_owner(path):
        if os.geteuid() == 0:
            if create and not path.exists():
                make_directory(path, 0o700)
            if not path.is_dir():
                reason = "it is not a directory" if path.exists() else "there is no such directory"
                raise DataDirRefused(path, reason)
            if shared := _shared_part(path):
                raise DataDirRefused(
                    path,
                    f"it belongs to root, but another user can change {shared}:"
                    " give the data directory to the node's user with `chown -R`",
                )
        yield


def open_as_caller(path: Path) -> IO[bytes]:
    """Open a file for reading with the rights of the user who started this process, also within `as_owner`.

    Raises OSError; for root, PermissionError if the path has another user's symbolic link.
    """
    with _as_caller(path) as checked:
        return open(checked, "rb")


def list_as_caller(path: Path) -> Iterator[tuple[str, bool]]:
    """Yield each name in a directory, and whether it is a directory. See `open_as_caller` for the rights."""
    with _as_caller(path) as checked, os.scandir(checked) as entries:
        found = {entry.name: entry.is_dir(follow_symlinks=False) for entry in entries}
    yield from found.items()


@contextmanager
def _as_caller(path: Path) -> Iterator[Path]:
    """Give this thread root's rights for files back, and yield a name for `path` that can't be swapped.

    `os.seteuid` would change all threads, while those of RocksDB may be making files in the user's directory.
    """
    if os.getuid() != 0:
        yield path
        return
    check_root_is_supported()
    set_user_for_files = ctypes.CDLL(None).setfsuid
    set_user_for_files(0)
    try:
        with _resolved(path) as steps:
            yield Path(f"/proc/self/fd/{steps[-1][1]}")
    finally:
        set_user_for_files(os.geteuid())


@contextmanager
def _resolved(path: Path) -> Iterator[list[tuple[Path, int]]]:
    """Yield a path and a descriptor for each directory on the way to `path`, and last for `path` itself.

    Each name is opened relative to the previous descriptor, so it can't be swapped after its check.
    """
    steps: list[tuple[Path, int]] = []
    names = list(path.absolute().parts)
    links_count = 0
    with ExitStack() as stack:
        while names:
            name = names.pop(0)
            parent_path, parent = steps[-1] if steps else (Path(), None)
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
            stack.callback(os.close, descriptor)
            found = os.fstat(descriptor)
            if not stat.S_ISLNK(found.st_mode):
                steps.append((parent_path / name, descriptor))
                continue
            if not _belongs_to_root(found):
                raise PermissionError(
                    f"{parent_path / name} is a symbolic link of user {found.st_uid}, which root does not"
                    " follow: use the real path, or run the command as that user"
                )
            links_count += 1
            if links_count > _LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
            names[:0] = Path(os.readlink("", dir_fd=descriptor)).parts
        yield steps


def _shared_part(path: Path) -> Path | None:
    """Return `path`, a parent or an entry of it, if a user other than root can change it. Else None."""
    with _resolved(path) as steps:
        for step, descriptor in steps:
            found = os.fstat(descriptor)
            others_can_write = found.st_mode & stat.S_IWOTH or (found.st_mode & stat.S_IWGRP and found.st_gid)
            # In a parent such as /tmp, users can replace only their own entries.
            is_sticky_parent = found.st_mode & stat.S_ISVTX and descriptor != steps[-1][1]
            if not _belongs_to_root(found) or (others_can_write and not is_sticky_parent):
                return step
    return next((entry for entry in path.iterdir() if not _belongs_to_root(entry.lstat())), None)


def _belongs_to_root(found: os.stat_result) -> bool:
    """True for a file of root. In a user namespace, the machine's root has another id: that of "/"."""
    return found.st_uid in (0, os.stat("/").st_uid)


def _groups_of(found: os.stat_result) -> list[int]:
    """Return the groups of a file's owner, the primary one first."""
    try:
        user = pwd.getpwuid(found.st_uid)
    except KeyError:  # such as the user of a container, who must not get root's group
        return [found.st_gid or found.st_uid]
    return [user.pw_gid, *os.getgrouplist(user.pw_name, user.pw_gid)]
