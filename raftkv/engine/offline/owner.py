"""Lets root work in another user's directory, without lending that user any of root's rights.

An operator runs `raftkv recover` as root, in a directory of the node's user. Files that root creates there
would be unreadable for the node. Worse, that user can replace any name by a symbolic link at any moment:
with LOCK pointing to /etc/shadow, root would truncate that file. A `chown` afterwards cures only the first
fault. So the process takes the user's identity, and the kernel refuses what the user may not do.

The change is permanent, so a command reads its settings and keys first, and the library never calls this
module. For any caller but root, it changes nothing.
"""

from __future__ import annotations

import errno
import importlib
import os
import pwd
import stat
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from raftkv.engine.storage.errors import DataDirRefused
from raftkv.engine.storage.files import make_directory
from raftkv.engine.system import check_root_is_supported

#: Number of symbolic links in one path, as in Linux.
_LINKS_MAX: Final = 40
#: rocksdict, sockets and asyncio import these at their first use. The owner may be unable to read them, as
#: with a Python that is installed in root's home.
_LATE_MODULES: Final = ("pickle", "encodings.idna", "concurrent.futures.thread")


def become_owner(directory: Path) -> None:
    """If root runs this process, permanently drop its privileges to those of the directory's owner.

    For a missing directory, the owner of the nearest existing parent counts. Raises PermissionError if the
    path has another user's symbolic link, or if the owner can't reach the directory. Raises OSError.
    """
    if os.geteuid() != 0:
        return
    check_root_is_supported()
    directory = directory.absolute()
    existing = next(each for each in (directory, *directory.parents) if os.path.lexists(each))
    _, found = _steps_to(existing)[-1]
    if _belongs_to_root(found):
        return
    for name in _LATE_MODULES:
        importlib.import_module(name)
    groups = _groups_of(found)
    os.setgroups(groups)
    os.setgid(groups[0])
    os.setuid(found.st_uid)
    if not os.path.exists(existing):
        raise PermissionError(
            f"root works in {existing} as its owner, user {found.st_uid}, who can't reach it:"
            " move it, or let that user enter the directories above it"
        )


def become_owner_of_data(path: Path, *, create: bool = False) -> None:
    """Like `become_owner`, for a data directory. With `create`, root creates a missing one.

    Also raises DataDirRefused if the directory belongs to root, but another user could put links into it or
    replace it.
    """
    become_owner(path)
    if os.geteuid() != 0:
        return
    if create and not path.exists():
        make_directory(path, 0o700)
    if not path.is_dir():
        raise DataDirRefused(path, "it is not a directory" if path.exists() else "there is no such directory")
    if shared := _shared_part(path):
        raise DataDirRefused(
            path,
            f"it belongs to root, but another user can change {shared}:"
            " give the data directory to the node's user with `chown -R`",
        )


def _steps_to(path: Path) -> list[tuple[Path, os.stat_result]]:
    """Return each directory on the way to `path`, and last `path` itself. Follow only root's own links.

    Each name is opened relative to the previous descriptor, so it can't be swapped after its check.
    Otherwise a user could choose whose identity the process takes.
    """
    steps: list[tuple[Path, os.stat_result]] = []
    parent_path = Path()
    parent = None
    names = list(path.absolute().parts)
    links_count = 0
    with ExitStack() as stack:
        while names:
            name = names.pop(0)
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
            stack.callback(os.close, descriptor)
            found = os.fstat(descriptor)
            if not stat.S_ISLNK(found.st_mode):
                parent_path /= name
                parent = descriptor
                steps.append((parent_path, found))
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
    return steps


def _shared_part(path: Path) -> Path | None:
    """Return `path`, a parent or an entry of it, if a user other than root can change it. Else None."""
    steps = _steps_to(path)
    for step, found in steps:
        others_can_write = found.st_mode & stat.S_IWOTH or (found.st_mode & stat.S_IWGRP and found.st_gid)
        # In a parent such as /tmp, users can replace only their own entries.
        is_sticky_parent = found.st_mode & stat.S_ISVTX and found is not steps[-1][1]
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
