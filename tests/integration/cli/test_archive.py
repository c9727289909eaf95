"""Archives on a real S3 server, and in the directories of other users."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from raftkv.backup.archive.archive import Archive
from raftkv.backup.archive.errors import AccessDenied, StoreUnavailable
from raftkv.backup.archive.pruning import Pruned
from raftkv.backup.archive.stores import Bucket
from raftkv.engine.offline.owner import as_owner
from tests.support.ports import free_ports
from tests.support.prerequisites import skip_unless_ci
from tests.support.s3 import S3Server
from tests.support.wire import LOOPBACK
from tests.unit.backup.archive.sample import Sample, check_contract, make_key, state

USER = 10001


@pytest.mark.needs_tool("weed")
def test_archive_works_in_a_bucket_and_explains_its_failures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with S3Server(tmp_path / "s3") as s3:
        for name, value in s3.environment.items():
            monkeypatch.setenv(name, value)
        check_contract(Bucket(s3.url("some/folder/")))

        sample = Sample(s3.url("prod"), encrypt_to=[make_key(tmp_path / "key")], key_file=tmp_path / "key")
        assert sample.fill(10, 20, 30).prune(0) == Pruned(2, 1, 2)
        assert sample.restore(time_ms=355) == state(30, 35)
        huge = os.urandom(17 << 20)  # needs a multipart upload
        sample.begin_history()
        sample.snapshot(50, data=huge)
        sample.log(51, 51, value=huge)
        assert sample.restore() == (huge, state(50, 51, value=huge)[1])

        (port,) = free_ports(1)
        for name, value, kind, text in (
            ("AWS_SECRET_ACCESS_KEY", "wrong", AccessDenied, "SignatureDoesNotMatch.*check the credentials"),
            ("AWS_ALLOW_HTTP", "false", StoreUnavailable, "needs AWS_ALLOW_HTTP=true"),
            ("AWS_ENDPOINT_URL", f"http://{LOOPBACK}:{port}", StoreUnavailable, "Connection refused"),
        ):
            with monkeypatch.context() as patch:
                patch.setenv(name, value)
                with pytest.raises(kind, match=f"^s3://backups/prod: listing failed: .*{text}.*$"):
                    Archive(s3.url("prod")).clusters()


@pytest.fixture
def home() -> Iterator[Path]:
    """Return a directory of another user, who can't enter `tmp_path`."""
    if os.geteuid() != 0:
        skip_unless_ci("only root can act as another user")
    with TemporaryDirectory(dir="/tmp") as name:
        os.chown(name, USER, USER)
        yield Path(name)


def test_root_writes_as_the_owner_and_follows_no_link_of_that_user(home: Path, tmp_path: Path) -> None:
    with Archive(str(home / "new")).as_owner():
        sample = Sample(home / "new").fill(10)
        (sample.path / "files").rename(home / "files")
        (sample.path / "files").symlink_to(tmp_path)
        with pytest.raises(AccessDenied):
            sample.snapshot(20)
    assert {each.lstat().st_uid for each in home.rglob("*")} == {USER}
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(AccessDenied, match="symbolic link of user 10001"):
        sample.restore()


def test_reading_as_root_gives_other_threads_no_rights(home: Path, tmp_path: Path) -> None:
    """During a replay, RocksDB's threads make files in the user's directory."""
    sample = Sample(tmp_path).fill(10)
    with as_owner(home), ThreadPoolExecutor(1) as pool:
        restored = pool.submit(lambda: [sample.restore() for _ in range(5)])
        while not restored.done():
            assert not os.path.exists(sample.path)
        assert restored.result() == [state(10, 20)] * 5
        assert not pool.submit(os.path.exists, sample.path).result()
