"""The commands `raftkv backup` and `raftkv restore`."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftkv.admin.connection import AdminError, Login
from raftkv.cli.help import Command
from raftkv.cli.options import (
    ClusterOptions,
    duration_ms_of,
    rate_bytes_of,
    with_options,
)
from raftkv.cli.settings import (
    config_of,
    table_in,
    with_settings,
)
from raftkv.engine.config.settings import ConfigError

if TYPE_CHECKING:
    from raftkv.backup.archive import history
    from raftkv.backup.moments import Selection

AtOption = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="TIME|ENTRY",
        help="The moment of the archive: a time like 2027-01-31T10:41:07Z, or the number of the last entry to"
        " include. Default: the latest.",
    ),
]
ClusterOption = Annotated[
    str,
    typer.Option(
        "--cluster", metavar="ID", help="The beginning of a cluster's id, if the archive has several."
    ),
]
KeyFileOption = Annotated[
    Path | None,
    typer.Option(
        "--key-file",
        metavar="FILE",
        envvar="RAFTKV_KEY_FILE",
        help="The secret key, to read an encrypted archive.",
    ),
]


def _target_of(at: str | None) -> history.Target:
    from raftkv.backup.archive.history import parse_target

    try:
        return parse_target("latest" if at is None else at)
    except ValueError as error:
        raise ConfigError(str(error), source="--at") from None


def selection_of(url: str, at: str | None, cluster: str, key_file: Path | None) -> Selection:
    from raftkv.backup.archive.archive import Archive
    from raftkv.backup.moments import Selection

    return Selection(Archive(url, key_file=key_file), _target_of(at), cluster)


@with_options()
def backup(
    options: ClusterOptions,
    url: Annotated[
        str,
        typer.Argument(metavar="URL", help="The archive: a directory, or a URL with s3://, gs:// or az://."),
    ],
    follows: Annotated[
        bool, typer.Option("--follow", help="Keep running, and copy each write within seconds.")
    ] = False,
    keep: Annotated[
        str | None,
        typer.Option(
            "--keep",
            metavar="DURATION",
            help="After a snapshot, delete moments older than this, such as 14d.",
        ),
    ] = None,
    snapshot_interval: Annotated[
        str,
        typer.Option(
            "--snapshot-every", metavar="DURATION", help="With --follow: the time between snapshots."
        ),
    ] = "1d",
    public_keys: Annotated[
        list[str] | None,
        typer.Option(
            "--encrypt-to",
            metavar="KEY",
            envvar="RAFTKV_ENCRYPT_TO",
            help="Encrypt for this public key of age. Repeat it for further keys.",
        ),
    ] = None,
    rate: Annotated[
        str, typer.Option("--rate", metavar="SIZE", help="Limit for snapshots, per second. 0: none.")
    ] = "64mb",
    may_be_stale: Annotated[
        bool,
        typer.Option("--stale", help="Accept a node without a leader. Its data may be old."),
    ] = False,
    shard_number: Annotated[
        int | None,
        typer.Option("--shard", min=1, metavar="NUMBER", help="Back up or verify only this shard."),
    ] = None,
    is_listing: Annotated[
        bool, typer.Option("--list", help="List the moments that the archive can restore instead.")
    ] = False,
    is_verification: Annotated[bool, typer.Option("--verify", help="Verify the archive instead.")] = False,
    at: AtOption = None,
    cluster: ClusterOption = "",
    key_file: KeyFileOption = None,
) -> None:
    """Back up a running cluster with all its shards, or list or verify its archive.

    Examples:
        raftkv backup s3://bucket/prod --follow --keep 14d -u db1:7001,db2:7001
        raftkv backup s3://bucket/prod --list
    """
    from raftkv.backup.agent import run_backup
    from raftkv.backup.archive.archive import Archive
    from raftkv.backup.copier import Job
    from raftkv.engine.snapshots.limits import TokenBucket

    if follows + is_listing + is_verification + may_be_stale > 1:
        raise ConfigError("give only one of --follow, --list, --verify and --stale")
    if (at or cluster) and not is_verification:
        raise ConfigError("needs --verify", source="--at" if at else "--cluster")
    if key_file and not (public_keys or is_listing or is_verification):
        raise ConfigError("only decrypts; give the public key with --encrypt-to", source="--key-file")
    keep_ms = None if keep is None else duration_ms_of(keep, option="--keep")
    interval_ms = duration_ms_of(snapshot_interval, option="--snapshot-every")
    rate_bytes = rate_bytes_of(rate, option="--rate")
    archive = Archive(url, encrypt_to=public_keys or ())
    if is_listing:
        from raftkv.backup.archive.listing import run_list

        run_list(archive)
        return
    if is_verification:
        from raftkv.backup.restore import run_verify

        raise typer.Exit(run_verify(selection_of(url, at, cluster, key_file), shard_number))

    def run(login: Login) -> None:
        job = Job(
            seeds=options.addresses,
            login=login,
            is_following=follows,
            may_be_stale=may_be_stale,
            shard=shard_number,
            keep_ms=keep_ms,
            snapshot_interval_ms=interval_ms,
            bucket=TokenBucket(rate_bytes),
        )
        run_backup(archive, job)

    options.with_login(run)


@with_settings
def restore(
    url: Annotated[str, typer.Argument(metavar="URL", help="The archive that `raftkv backup` has written.")],
    at: AtOption = None,
    cluster: ClusterOption = "",
    key_file: KeyFileOption = None,
    path: Annotated[
        Path | None, typer.Option("--config", metavar="FILE", help="Configuration file of the node.")
    ] = None,
    is_conditional: Annotated[
        bool,
        typer.Option(
            "--if-new",
            help="Wait for all members, and restore only if all are empty. For use before each start.",
        ),
    ] = False,
    superseded: Annotated[
        list[str] | None,
        typer.Option(
            "--supersede",
            metavar="ID",
            help="With --if-new: give up the writes of this later cluster. Repeatable.",
        ),
    ] = None,
    **texts: str | None,
) -> None:
    """Create the data directory of a node of a new cluster from an archive.

    Needs the same settings as `serve`. Run it for every node, then start the nodes.

    Examples:
        raftkv restore s3://bucket/prod --config node.toml
    """
    config = config_of(path, texts)
    if texts.get("shard") and (written := table_in(path).get("shard", 0)) not in (0, config.shard):
        raise ConfigError(
            f"{path} has shard = {written}, so the node would refuse this data", source="--shard"
        )
    if url.endswith(".rdb"):
        raise AdminError(f"{url} is a file of Redis; start a cluster, and then use `raftkv import`")
    if superseded and not is_conditional:
        raise ConfigError("needs --if-new", source="--supersede")
    from raftkv.backup.archive.archive import Archive
    from raftkv.backup.first_start import RestoreRequest, restore_if_new
    from raftkv.backup.moments import choose_moment
    from raftkv.backup.restore import restore_node

    target = _target_of(at)
    open_archive = partial(Archive, url, key_file=key_file)
    if is_conditional:
        restore_if_new(RestoreRequest(open_archive, target, cluster, superseded or ()), config)
    else:
        restore_node(choose_moment(open_archive(), target, cluster, config.shard), config)


def add_to(root: typer.Typer) -> None:
    root.command(cls=Command)(backup)
    root.command(cls=Command)(restore)
