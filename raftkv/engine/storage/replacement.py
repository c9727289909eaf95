"""Sets a node's files aside, after its cluster has admitted it under a new id (`membership.repair`).

The data directory may be a mount point, which can't be renamed. So the files move one by one, into a
subdirectory. Files that raftkv has not made stay in place. Each step is listed with what the next start
does after a crash in that step:

    1. save the new identity as NEXT_IDENTITY            without the file, the node asks for another id
    2. move the files into replaced.new/                 moves the remaining files
    3. rename that directory to replaced-<nonce>/        repeats the step, or finds the directory
    4. create an empty log and state                     creates what is missing
    5. rename NEXT_IDENTITY to IDENTITY                  repeats the step, or is an ordinary start
    6. delete replaced-<nonce>/ once the node votes      deletes the remaining files

Each step is durable before the next one begins. The node uses its new id only after step 5. So the old id
never runs with an empty log, and the new id never runs with old files.

If the old IDENTITY is unreadable, the files may belong to another cluster. Step 3 then uses the name
kept-<nonce>/, which is never deleted. Both kinds are complete data directories, so `raftkv check` reads them.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftkv.engine.storage.files import make_directory, read_file, remove_tree, replace_file, sync_directory

NEXT_IDENTITY: Final = "NEXT_IDENTITY"
_MOVING: Final = "replaced.new"
_NONCE_DIGITS: Final = 8


def set_aside(path: Path, nonce: bytes, names: list[str], may_delete: Callable[[Path], bool]) -> None:
    """Move the files `names` of a locked data directory aside (steps 2 and 3), unless that was done already.

    `nonce` is that of the new identity. `may_delete` gets the directory with the old files, and returns
    False if they must be kept. Raises OSError.
    """
    suffix = nonce.hex()[:_NONCE_DIGITS]
    replaced = path / f"replaced-{suffix}"
    kept = path / f"kept-{suffix}"
    if not (replaced.exists() or kept.exists()):
        moving = path / _MOVING
        make_directory(moving)  # also syncs NEXT_IDENTITY, whose writer may have been killed before that
        replace_file(moving / "FORMAT", read_file(path / "FORMAT"))
        for name in names:
            os.rename(path / name, moving / name)
        sync_directory(moving)
        sync_directory(path)
        os.rename(moving, replaced if may_delete(moving) else kept)
    sync_directory(path)


def replaced_in(path: Path) -> list[Path]:
    """Return the directories with old files that a node may delete from its data directory."""
    return sorted(path.glob("replaced-" + "[0-9a-f]" * _NONCE_DIGITS))


def remove_replaced(path: Path) -> None:
    """Delete the directories that `replaced_in` returns (step 6). Blocks. Raises OSError."""
    for directory in replaced_in(path):
        remove_tree(directory)
