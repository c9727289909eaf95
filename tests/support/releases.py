"""Simulates two successive releases. The newer one has an additional command and option.

    python -m tests.support.older_release serve ...      without DECRBY, and without KEEPTTL of SET
    python -m tests.support.newer_release serve ...      with both, and a new cluster version

Apart from that, both are the current release. They take the arguments of `raftkv`.
"""

from __future__ import annotations

from dataclasses import replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from raftkv.engine import version

if TYPE_CHECKING:
    from raftkv.server.core.command_table import CommandTable
    from raftkv.server.core.keyspace.keyspace import Keyspace
    from raftkv.server.core.resp.replies import Reply

#: The newest cluster version of each release, and the version of the newer one.
OLDER_VERSION: Final = version.newest_cluster_version()
NEWER_VERSION: Final = OLDER_VERSION + 1
NEWER_RELEASE: Final = "9.0.0"


def run(*, is_newer: bool) -> None:
    """Run the command line of one of the two releases."""
    if is_newer:
        version.RELEASES = MappingProxyType({**version.RELEASES, NEWER_VERSION: NEWER_RELEASE})
    # Imported late, because other modules copy values from `version` when they are imported.
    from raftkv.server import server

    table = _table(is_newer=is_newer)
    server.build_table = lambda: table
    from raftkv.cli.main import main

    main()


def _table(*, is_newer: bool) -> CommandTable:
    from raftkv.server.core.command_table import CommandTable
    from raftkv.server.core.commands.data.strings import on_set
    from raftkv.server.core.resp.replies import SYNTAX_ERROR
    from raftkv.server.server import build_table

    def on_older_set(keyspace: Keyspace, args: list[bytes]) -> Reply:
        return SYNTAX_ERROR if b"keepttl" in map(bytes.lower, args[3:]) else on_set(keyspace, args)

    rows = {spec.name: spec for spec in build_table()}
    if not is_newer:
        rows[b"set"] = replace(rows[b"set"], handler=on_older_set)
        del rows[b"decrby"]
    return CommandTable(rows.values())
