"""Root works in a directory as its owner, whose symbolic links gain nothing from that.

The commands run in a new interpreter, because a lazy import can fail once they have dropped their privileges.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from raftkv.backup.archive.archive import Archive
from raftkv.backup.archive.errors import AccessDenied
from raftkv.backup.archive.history import Target
from raftkv.backup.moments import choose_moment
from raftkv.backup.restore import restore_node
from raftkv.cli.offline.inspect import run_check
from raftkv.cli.offline.recover import run_recover
from raftkv.engine.storage.errors import DataDirRefused, StorageFailure
from raftkv.server.core.config.settings import ServerConfig
from tests.support.cli import fresh_raftkv
from tests.support.cluster import Cluster
from tests.support.prerequisites import skip_unless_ci
from tests.unit.backup.groups import small_archive
from tests.unit.engine.offline.closed_node import fingerprint, make_closed_node

USER = 10001


@pytest.fixture(scope="module", autouse=True)
def _require_root() -> None:
    if os.geteuid() != 0:
        skip_unless_ci("only root can act as another user")


@pytest.fixture
def public() -> Iterator[Path]:
    """Return a directory of root that all users can enter, unlike `tmp_path`."""
    identity = os.getresuid(), os.getresgid(), os.getgroups()
    with TemporaryDirectory(dir="/tmp") as name:
        os.chmod(name, 0o755)
        yield Path(name)
    assert (os.getresuid(), os.getresgid(), os.getgroups()) == identity


@pytest.fixture
def secret(public: Path) -> Iterator[Path]:
    """Return a file for root and its group, which must be neither changed nor copied."""
    path = public / "shadow"
    path.write_bytes(b"root's secret")
    path.chmod(0o660)
    yield path
    files = [each for each in public.rglob("*") if each.is_file() and not each.is_symlink()]
    assert [each for each in files if b"root's secret" in each.read_bytes()] == [path]
    assert path.stat().st_uid == 0


def given_to_user(path: Path) -> Path:
    """Give a directory and its content to the user. Create it if it is missing."""
    path.mkdir(exist_ok=True)
    for each in (path, *path.rglob("*")):
        os.lchown(each, USER, USER)
    return path


def plant_link(path: Path, target: Path) -> Path:
    """Replace a file by a symbolic link of the user."""
    path.unlink(missing_ok=True)
    path.symlink_to(target)
    os.lchown(path, USER, USER)
    return path


def owners_in(path: Path) -> set[tuple[int, int]]:
    return {(each.lstat().st_uid, each.lstat().st_gid) for each in (path, *path.rglob("*"))}


def make_backup(target: Path) -> Path:
    small_archive(target)
    return target


def restore(backup: Path, path: Path) -> None:
    restore_node(choose_moment(Archive(str(backup)), Target()), ServerConfig(data_dir=str(path)))


def test_recovery_leaves_all_files_to_the_owner(public: Path) -> None:
    """Root's own link to the directory is followed."""
    path = given_to_user(make_closed_node(public / "data"))
    (public / "link").symlink_to(path)
    assert run_recover(public / "link", is_confirmed=True) == 0
    assert run_check(path, is_json=False) == 0
    assert owners_in(path) == {(USER, USER)}


@pytest.mark.parametrize("below", ["", "new/node"])
def test_restore_reads_as_root_and_writes_as_the_owner(public: Path, tmp_path: Path, below: str) -> None:
    path = given_to_user(public / "data")
    restore(make_backup(tmp_path / "backup"), path / below)
    assert (path / below / "IDENTITY").exists()
    assert owners_in(path) == {(USER, USER)}


@pytest.mark.parametrize("name", ["LOCK", "IDENTITY.new"])
def test_recovery_writes_through_no_link(public: Path, secret: Path, name: str) -> None:
    path = given_to_user(make_closed_node(public / "data"))
    plant_link(path / name, secret)
    with pytest.raises((PermissionError, StorageFailure), match="Permission denied"):
        run_recover(path, is_confirmed=True)


@pytest.mark.parametrize("name", ["LOCK", "RESTORING.new"])
def test_restore_writes_through_no_link(public: Path, secret: Path, name: str) -> None:
    path = given_to_user(public / "data")
    plant_link(path / name, secret)
    with pytest.raises(StorageFailure, match="Permission denied"):
        restore(make_backup(public / "backup"), path)


def test_backup_creates_no_file_through_a_link(public: Path, tmp_path: Path, shared: Cluster) -> None:
    path = given_to_user(public / "backups")
    node = shared.node(1)
    plant_link(path / node.raft()["raft_cluster_id"], tmp_path)
    told = fresh_raftkv("backup", str(path), "--node", f"127.0.0.1:{node.port}", cwd=public)
    assert "Permission denied" in told.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("line", ["export dump.rdb --backup", "import --check", "backup verify"])
def test_temporary_states_are_read_as_root_and_leave_no_file_of_root(
    public: Path, tmp_path: Path, line: str
) -> None:
    home = given_to_user(public / "home")
    told = fresh_raftkv(*line.split(), str(make_backup(tmp_path / "backup")), cwd=home, TMPDIR=str(home))
    assert "2 keys" in told.stdout, told.stderr
    assert owners_in(home) == {(USER, USER)}


def test_restore_copies_no_file_that_a_backup_links_to(public: Path, secret: Path) -> None:
    """The digest would refuse the file only after it was copied to where the user can read it."""
    backup = given_to_user(make_backup(public / "backup"))
    plant_link(next(backup.glob("*/files/*")), secret)
    with pytest.raises(AccessDenied, match="symbolic link of user 10001"):
        restore(backup, given_to_user(public / "data"))


def test_link_of_the_user_leads_to_no_directory_of_root(public: Path, tmp_path: Path) -> None:
    home = given_to_user(public / "home")
    backup = make_backup(tmp_path / "backup")
    link = plant_link(home / "link", tmp_path)
    before = fingerprint(tmp_path)
    for source, path in ((backup, link), (backup, link / "new"), (link / "backup", home / "data")):
        with pytest.raises((PermissionError, AccessDenied), match="symbolic link of user 10001"):
            restore(source, path)
    assert fingerprint(tmp_path) == before


@pytest.mark.parametrize("name", ["home", "home/data/log"])
def test_directory_of_root_is_refused_if_the_user_could_plant_a_link_later(public: Path, name: str) -> None:
    path = make_closed_node(public / "home/data")
    shutil.chown(public / name, USER)
    with pytest.raises(DataDirRefused, match=f"another user can change {public / name}:"):
        run_recover(path, is_confirmed=True)


def test_directory_that_its_owner_cannot_reach_is_refused(tmp_path: Path) -> None:
    with pytest.raises(PermissionError, match="user 10001, who can't reach it"):
        run_check(given_to_user(tmp_path / "data"), is_json=False)
