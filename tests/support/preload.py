"""What the fork server of `forks` loads once, so that its children don't have to. Nothing else imports it."""

from __future__ import annotations

import gc
import importlib
import pkgutil

import raftkv.cli

for name in ("uvloop", "raftkv.server.main", "raftkv.server.http.server"):
    importlib.import_module(name)
for module in pkgutil.walk_packages(raftkv.cli.__path__, "raftkv.cli."):
    importlib.import_module(module.name)
# Otherwise, the garbage collector of each child would scan these modules, and so copy their pages.
gc.freeze()
