"""The commands `raftkv import`, `raftkv export` and `raftkv compare`."""

from __future__ import annotations

import os
import re
import shlex
from dataclasses import replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftkv.admin.addresses import is_url
from raftkv.admin.connection import Address, AdminError, Login
from raftkv.cli.backup import AtOption, ClusterOption, KeyFileOption, selection_of
from raftkv.cli.help import Command
from raftkv.cli.options import (
    NODE_VARIABLE,
    SOURCE_PASSWORD_VARIABLE,
    ClusterOptions,
    with_options,
)
from raftkv.cli.output import EXIT_FAILURE, complain
from raftkv.engine.config.settings import ConfigError

if TYPE_CHECKING:
    from raftkv.server.rdb.file_writer import Loader

#: Only of `raftkv compare`, whose exit codes are those of diff.
EXIT_NOT_COMPARED = 2


def _pattern_of(globs: list[str]) -> re.Pattern[bytes]:
    """Return an expression for the keys that match any of the values of --match."""
    from raftkv.server.core.keyspace.glob import glob_expression
    from raftkv.server.core.resp.replies import CommandError

    try:
        return re.compile(b"|".join(glob_expression(os.fsencode(glob)) for glob in globs), re.DOTALL)
    except CommandError as refused:
        raise ConfigError(refused.reply.text.removeprefix("ERR "), source="--match") from None


@with_options()
def import_data(
    options: ClusterOptions,
    text: Annotated[
        str | None,
        typer.Argument(
            metavar="SOURCE",
            help="An RDB file, an archive of `raftkv backup`, or redis://[USER:PASSWORD@]HOST:PORT of a "
            "server or of any node of a Redis Cluster, or rediss://... for TLS. The password can also be in "
            f"{SOURCE_PASSWORD_VARIABLE}.",
        ),
    ] = None,
    follows: Annotated[
        bool, typer.Option("--follow", help="Go on copying the server's writes until --finish.")
    ] = False,
    is_check: Annotated[
        bool, typer.Option("--check", help="Only list what can't be imported. Exit code 1: some keys can't.")
    ] = False,
    is_finish: Annotated[
        bool, typer.Option("--finish", help="End --follow, once the source takes no writes and the lag is 0.")
    ] = False,
    is_abort: Annotated[
        bool, typer.Option("--abort", help="End the import, and delete what it has copied, unless it merges.")
    ] = False,
    is_merge: Annotated[
        bool, typer.Option("--merge", help="Accept a cluster with data. Keys of the same name are replaced.")
    ] = False,
    keeps_existing: Annotated[
        bool, typer.Option("--keep-existing", help="With --merge: add only the keys that the cluster lacks.")
    ] = False,
    skips_unsupported: Annotated[
        bool, typer.Option("--skip-unsupported", help="Leave out the keys that --check lists.")
    ] = False,
    rounds_numbers: Annotated[
        bool, typer.Option("--round-numbers", help="Accept JSON numbers that lose digits.")
    ] = False,
    is_forced: Annotated[
        bool,
        typer.Option("--force", help="With --finish: end at once with what has arrived, without SOURCE."),
    ] = False,
    timeout_seconds: Annotated[
        int, typer.Option("--timeout", min=0, metavar="SECONDS", help="How long --finish waits.")
    ] = 60,
    directory: Annotated[
        Path, typer.Option("--dir", metavar="DIR", help="Where the data waits until it is imported.")
    ] = Path("raftkv-import"),
    globs: Annotated[
        list[str] | None,
        typer.Option(
            "--match", metavar="PATTERN", help="Only these keys of an archive, as for KEYS. Repeatable."
        ),
    ] = None,
    at: AtOption = None,
    cluster: ClusterOption = "",
    key_file: KeyFileOption = None,
) -> None:
    """Copy the data of a Redis, a Valkey or an archive into a running cluster.

    Until the import has ended, clients can only read, and no key expires. After an interruption, the same
    command continues.

    Examples:
        raftkv import redis://old:6379 --node db1:6379 --follow
    """
    from raftkv.backup.archive.archive import is_archive
    from raftkv.migrate import importer
    from raftkv.migrate.source import Source, source_of
    from raftkv.migrate.target import Target

    modes = {"--follow": follows, "--check": is_check, "--finish": is_finish, "--abort": is_abort}
    mode, *others = [name for name, is_given in modes.items() if is_given] or [""]
    url = text if text is not None and is_archive(text) else ""
    source: Source | Path | None = None
    if text is not None and not url:
        source = source_of(text, os.environ) if is_url(text) else Path(text)
    for is_wrong, option, reason in (
        (others, mode, f"can't be given with {' and '.join(others)}"),
        (is_forced and not is_finish, "--force", "needs --finish"),
        (skips_unsupported and follows, "--skip-unsupported", "can't be given with --follow"),
        # The source's later writes could not tell its own keys from others of the same name.
        (is_merge and follows, "--merge", "can't be given with --follow"),
        (keeps_existing and not is_merge, "--keep-existing", "needs --merge"),
        (keeps_existing and isinstance(source, Source), "--keep-existing", "can't be given with a server"),
        (isinstance(source, Path) and not source.exists(), "SOURCE", "is no file, and no URL with redis://"),
        (globs and not url, "--match", "needs an archive as SOURCE"),
        (at is not None and not url, "--at", "needs an archive as SOURCE"),
        (cluster and not url, "--cluster", "needs an archive as SOURCE"),
        (url and (follows or is_finish), mode, "needs the URL of a server, not an archive"),
        (text is None and not (is_abort or is_forced), "SOURCE", "is required"),
        (isinstance(source, Path) and (follows or is_finish), mode, "needs the URL of a server, not a file"),
    ):
        if is_wrong:
            raise ConfigError(reason, source=option)
    uses_cluster = not is_check or options.has_address or bool(os.environ.get(NODE_VARIABLE))
    import_options = importer.ImportOptions(
        directory,
        follows,
        is_merge,
        skips_unsupported,
        keeps_existing,
        has_functions=not (keeps_existing or globs),
        rounds_numbers=rounds_numbers,
    )

    def node(login: Login) -> Address | None:
        return options.node(login) if uses_cluster else None

    def run(source: Source | Path | None, name: str, login: Login) -> None:
        async def work(target: Target | None) -> bool:
            if is_check and source is not None:
                return await importer.check(source, target, import_options)
            assert target is not None, "only --check works without a cluster"
            if is_abort:
                await importer.abort(target)
            elif is_finish or source is None:
                server = source if isinstance(source, Source) and not is_forced else None
                await importer.finish(server, target, timeout_seconds=timeout_seconds)
            else:
                await importer.copy(source, target, replace(import_options, name=name))
            return True

        if not importer.run(work, node(login), login=login):
            raise typer.Exit(EXIT_FAILURE)

    def run_from_archive(login: Login) -> None:
        from raftkv.migrate.export import temporary_export

        pattern = _pattern_of(globs) if globs else None
        selection = selection_of(url, at, cluster, key_file)
        importer.check_login(node(login), login=login)  # before the long work
        name = f"{url} --at {selection.fixed_at()}"
        name += "".join(f" --match {shlex.quote(glob)}" for glob in globs or ())
        with temporary_export(selection, pattern, directory) as path:
            run(path, name, login)

    options.with_login(run_from_archive if url and not is_abort else partial(run, source, ""))


class _Loader(StrEnum):
    REDIS = "redis"
    VALKEY = "valkey"
    OLDER_REDIS = "redis-before-8.8"
    OLDER_VALKEY = "valkey-before-9.1"


@with_options()
def export(
    options: ClusterOptions,
    path: Annotated[Path, typer.Argument(metavar="FILE", help="The RDB file to create, such as dump.rdb.")],
    url: Annotated[
        str | None, typer.Option("--backup", metavar="URL", help="Export an archive instead of a cluster.")
    ] = None,
    at: AtOption = None,
    cluster: ClusterOption = "",
    key_file: KeyFileOption = None,
    server: Annotated[
        _Loader | None,
        typer.Option(
            "--for",
            metavar="SERVER",
            help="The server that will load the file: redis, valkey, redis-before-8.8 or valkey-before-9.1.",
        ),
    ] = None,
) -> None:
    """Write all data to an RDB file that Redis and Valkey load, while the cluster serves.

    Examples:
        raftkv export dump.rdb --node db1:6379 --for redis
    """
    from raftkv.migrate.export import export_backup, export_node

    loader: Loader = "both" if server is None else server.value
    if url is None and (at is not None or cluster):
        raise ConfigError("needs --backup", source="--cluster" if cluster else "--at")
    if url is None:
        options.with_login(lambda login: export_node(options.node(login), path, loader, login=login))
    elif options.has_address:
        raise ConfigError("can't be given with --node, --host or --port", source="--backup")
    else:
        export_backup(selection_of(url, at, cluster, key_file), path, loader)


@with_options()
def compare(
    options: ClusterOptions,
    url: Annotated[
        str,
        typer.Argument(
            metavar="URL",
            help="redis://[USER:PASSWORD@]HOST:PORT of a server or of any node of a Redis Cluster, or "
            f"rediss://... for TLS. The password can also be in {SOURCE_PASSWORD_VARIABLE}.",
        ),
    ],
) -> None:
    """Compare all data of a Redis or Valkey with that of raftkv. Stop the writes to both first.

    Examples:
        raftkv compare redis://old:6379 --node db1:6379
    """
    from raftkv.migrate.compare import compare_data
    from raftkv.migrate.source import source_of

    source = source_of(url, os.environ)
    try:
        result = options.run(partial(compare_data, source))
    except AdminError as failure:
        complain(str(failure), EXIT_NOT_COMPARED)
    for difference in result.differences:
        typer.echo(difference)
    count = result.differences_count
    if count > len(result.differences):
        typer.echo(f"... and {count - len(result.differences)} more")
    summary = _counted(count, "difference") if count else "no difference"
    typer.echo(f"{summary} between {source} and {result.node} in {_counted(result.keys_count, 'key')}")
    raise typer.Exit(EXIT_FAILURE if count else 0)


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"


def add_to(root: typer.Typer) -> None:
    root.command("import", cls=Command)(import_data)
    root.command(cls=Command)(export)
    exit_codes = "Exit codes: 0 the data is the same, 1 it differs, 2 it could not be compared."
    root.command(cls=Command, epilog=exit_codes)(compare)
