"""A node that never syncs its Raft log. It takes the arguments of `raftkv`.

It survives `kill -9`, because the kernel still has its writes. A run of `tests.robustness.power` must detect
it.
"""

from __future__ import annotations

from raftkv.cli.main import main
from raftkv.engine.storage.log.writes import LogWrites


def skip_sync(writes: LogWrites) -> None:
    """Pass the writes to the kernel, without an fsync."""
    writes.database.flush_wal(False)


if __name__ == "__main__":
    LogWrites.sync = skip_sync  # type: ignore[method-assign, assignment]  # the broken rule
    main()
