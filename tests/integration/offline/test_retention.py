"""A directory of dated backups: their names, unfinished runs, and what is deleted."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv.engine.offline.backups import BackupInfo, BackupWriter, part_of
from raftkv.engine.offline.retention import delete_old_backups, next_backup
from raftkv.engine.storage.errors import StorageFailure
from raftkv.engine.storage.state.snapshots import Snapshot
from tests.unit.engine.storage.states import snapshot_at


def name_of(day: int) -> str:
    """Return the name of the backup of a day in January 1970."""
    return f"raftkv-197001{day:02}T000000Z"


@pytest.fixture(scope="module")
def snapshot(tmp_path_factory: pytest.TempPathFactory) -> Snapshot:
    """Return the state that most backups contain."""
    return snapshot_at(tmp_path_factory.mktemp("node"), 10, 20)


def back_up(directory: Path, day: int, snapshot: Snapshot, cluster_id: str = "ab") -> Path:
    """Add the backup of a day."""
    with next_backup(directory, name_of(day)) as target:
        writer = BackupWriter(target, snapshot.manifest)
        for file in snapshot.manifest.files:
            content = snapshot.read(file.name, 0, file.size_bytes) if file.size_bytes else b""
            (writer.incoming.files_path / file.name).write_bytes(content)
        writer = BackupWriter(target, snapshot.manifest)  # finds the files
        writer.incoming.finish()
        writer.finish(BackupInfo(cluster_id, 1, 0, "0.1.0"))
    return target


def names_in(directory: Path) -> list[str]:
    """Return the names that `ls` shows."""
    return sorted(path.name for path in directory.glob("[!.]*"))


def test_newest_backups_are_kept(tmp_path: Path, snapshot: Snapshot) -> None:
    """The new backup counts as one of them."""
    made = [back_up(tmp_path, day, snapshot) for day in (1, 2, 3, 4)]
    assert list(delete_old_backups(made[3], 5)) == list(delete_old_backups(made[3], 4)) == []
    assert list(delete_old_backups(made[3], 2)) == [made[1], made[0]]
    assert names_in(tmp_path) == ["raftkv-19700103T000000Z", "raftkv-19700104T000000Z"]
    assert list(delete_old_backups(made[3], 1)) == [made[2]]


def _replace_by_link(path: Path) -> None:
    path.symlink_to(path.rename(path.with_name("elsewhere")))


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda path: path.rename(path.with_name("before-upgrade")), id="other name"),
        pytest.param(lambda path: path.rename(path.with_suffix(".keep")), id="suffix"),
        pytest.param(lambda path: (path / "notes.txt").touch(), id="other file"),
        pytest.param(lambda path: (path / "BACKUP").unlink(), id="no backup"),
        pytest.param(lambda path: (path / "files/CURRENT").unlink(), id="missing file"),
        pytest.param(lambda path: (path / "files/CURRENT").write_text("x"), id="short file"),
        pytest.param(_replace_by_link, id="link"),
    ],
)
def test_only_complete_backups_are_counted_and_deleted(
    tmp_path: Path, snapshot: Snapshot, change: Callable[[Path], object]
) -> None:
    """A damaged backup does not displace a good one."""
    first, second, third = (back_up(tmp_path, day, snapshot) for day in (1, 2, 3))
    change(second)
    before = names_in(tmp_path)
    assert list(delete_old_backups(third, 2)) == []
    assert list(delete_old_backups(third, 1)) == [first]
    assert names_in(tmp_path) == [name for name in before if name != first.name]


def test_other_cluster_stale_node_and_wrong_clock_displace_nothing(
    tmp_path: Path, snapshot: Snapshot, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """In each case the earlier backup may be the only one with the data."""
    good = back_up(tmp_path, 2, snapshot)
    stale = snapshot_at(tmp_path_factory.mktemp("stale"), 10)
    assert list(delete_old_backups(back_up(tmp_path, 3, snapshot, cluster_id="cd"), 1)) == []
    assert list(delete_old_backups(back_up(tmp_path, 4, stale), 1)) == []
    assert list(delete_old_backups(back_up(tmp_path, 1, snapshot), 1)) == []
    assert good.exists()


def test_failed_runs_leave_one_part_which_the_next_run_removes(tmp_path: Path, snapshot: Snapshot) -> None:
    """The first part is that of an interrupted deletion."""
    old = back_up(tmp_path, 1, snapshot)
    old.rename(part_of(old))
    for day in (2, 3):
        with next_backup(tmp_path, name_of(day)) as target:
            part_of(target).mkdir(exist_ok=True)
    assert names_in(tmp_path) == ["raftkv-19700103T000000Z.part"]
    back_up(tmp_path, 4, snapshot)
    assert names_in(tmp_path) == ["raftkv-19700104T000000Z"]


def test_second_run_at_the_same_time_is_refused(tmp_path: Path) -> None:
    """It would take the part that the first one writes."""
    with next_backup(tmp_path, name_of(1)), pytest.raises(StorageFailure, match="only one backup at a time"):
        next_backup(tmp_path, name_of(2)).__enter__()
