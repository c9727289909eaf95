"""A node that never records how far its Raft log was synced. It takes the arguments of `raftkv`.

It takes a log that has lost its end for one after a crash. A run of `tests.robustness.damage` must detect it.
"""

from __future__ import annotations

from raftkv.cli.main import main
from raftkv.engine.storage.log.writes import LogWrites

if __name__ == "__main__":
    LogWrites.mark_synced = lambda _: None  # type: ignore[method-assign, assignment]  # the broken rule
    main()
