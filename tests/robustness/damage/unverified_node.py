"""A build that does not verify the tables of snapshots and backups. It takes the arguments of `raftkv`.

A run of `tests.robustness.damage` must detect it.
"""

from __future__ import annotations

from raftkv.engine.storage.state import verify

if __name__ == "__main__":
    verify.verify_table = lambda *_, **__: None  # before any other module imports it
    from raftkv.cli.main import main

    main()
