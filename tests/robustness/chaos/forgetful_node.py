"""A node that forgets at a restart that it has dropped its data. It takes the arguments of `raftkv`.

It then applies entries to an incomplete state. The case "crash" of `full_disks` must detect that.
"""

from __future__ import annotations

from pathlib import Path

from raftkv.cli.main import main
from raftkv.engine.storage.state.store import KvStore

_open = KvStore._open


def open_as_complete(store: KvStore, path: Path, *, create: bool) -> None:
    _open(store, path, create=create)
    store.is_dropped = False


if __name__ == "__main__":
    KvStore._open = open_as_complete  # type: ignore[method-assign, assignment]  # the broken rule
    main()
