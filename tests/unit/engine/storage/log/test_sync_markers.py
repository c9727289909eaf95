"""Reading a write-ahead log that was torn by a crash, or damaged afterwards."""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from raftkv.engine.storage.errors import LogCorrupted, StorageFailure
from raftkv.engine.storage.log.store import LogStore, check_write_ahead_log
from raftkv.engine.storage.log.sync_markers import synced_sequence
from raftkv.raft.types import COMMAND, Entry, HardState

ENTRY_COUNT = 1000
HARD_STATE = HardState(3, 2)
#: Appends and syncs entries, marks them as synced, appends one more, and dies without a sync or close.
#: Everything is in the write-ahead log.
WRITER = f"""
import os, sys
from pathlib import Path
from raftkv.raft.types import COMMAND, Entry, HardState
from raftkv.engine.storage.log.store import LogStore
store = LogStore(Path(sys.argv[1]), create=True)
group = store.group(0)
for index in range(1, {ENTRY_COUNT} + 2):
    group.append(HardState(3, 2), [Entry(3, index, COMMAND, b"payload %d" % index * 4)])
    if index % 20 == 0:
        store.sync()
        store.mark_synced()
os._exit(0)
"""


#: Syncs twenty entries, prints the length of the log, appends larger entries and dies.
LOSER = """
import os, sys
from pathlib import Path
from raftkv.raft.types import COMMAND, Entry, HardState
from raftkv.engine.storage.log.store import LogStore
store = LogStore(Path(sys.argv[1]), create=True)
group = store.group(0)
for index in range(1, 21):
    group.append(HardState(3, 2), [Entry(3, index, COMMAND, b"payload %d" % index * 4)])
store.sync()
print(sum(file.stat().st_size for file in Path(sys.argv[1]).glob("*.log")), flush=True)
store.mark_synced()
value = Path(sys.argv[2]).read_bytes()
for index in range(21, 31):
    group.append(None, [Entry(3, index, COMMAND, value if index == 25 else value[: 1000 * (index - 20)])])
os._exit(0)
"""


@pytest.fixture(scope="module")
def killed_log(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a log of synced entries whose process was killed. Tests work on copies."""
    path = tmp_path_factory.mktemp("killed") / "log"
    subprocess.run([sys.executable, "-c", WRITER, str(path)], check=True)
    return path


@pytest.fixture
def copy(killed_log: Path, tmp_path: Path) -> Path:
    """Return a copy to damage."""
    return Path(shutil.copytree(killed_log, tmp_path / "log"))


def wal_of(path: Path) -> Path:
    """Return the only write-ahead log file."""
    (wal,) = path.glob("*.log")
    return wal


def records_of(wal: Path) -> list[int]:
    """Return the offsets of the records in the last block.

    Their headers have the length at 4 and the type at 6.
    """
    content = wal.read_bytes()
    pos = len(content) - len(content) % 32768
    offsets = []
    while pos + 7 <= len(content):
        offsets.append(pos)
        pos += 7 + int.from_bytes(content[pos + 4 : pos + 6], "little")
    return offsets


def flip(wal: Path, pos: int, mask: int = 0xFF) -> None:
    """Change one byte."""
    content = bytearray(wal.read_bytes())
    content[pos] ^= mask
    wal.write_bytes(content)


def entries_of(path: Path) -> list[Entry]:
    """Open the log and read all entries."""
    store = LogStore(path, create=False)
    try:
        group = store.group(0)
        assert group.hard_state == HARD_STATE
        return group.read(1, group.last_index + 1, 1 << 30)
    finally:
        store.close()


def expected(count: int) -> list[Entry]:
    """Return the first `count` entries as they were written."""
    return [Entry(3, index, COMMAND, b"payload %d" % index * 4) for index in range(1, count + 1)]


def test_log_of_a_killed_process_is_whole(copy: Path) -> None:
    """The other tests start from this state."""
    assert entries_of(copy) == expected(ENTRY_COUNT + 1)


def test_default_recovery_mode_would_drop_synced_entries_without_a_word(copy: Path) -> None:
    """500 of 1,000 synced entries were missing after one flipped byte, and opening the log succeeded."""
    wal = wal_of(copy)
    flip(wal, wal.stat().st_size // 2)
    database = Rdict(str(copy), Options(raw_mode=True))
    keys = list(database.keys())
    database.close()
    assert 0 < len(keys) < ENTRY_COUNT * 3 // 4


def test_flipped_byte_in_what_was_synced_is_refused_and_left_as_it_is(
    killed_log: Path, tmp_path: Path
) -> None:
    """An acknowledged entry has a wrong checksum, so the node must not vote."""
    size = records_of(wal_of(killed_log))[-2]
    rng = random.Random(1)
    for number, pos in enumerate([size // 2, *(rng.randrange(size) for _ in range(25))]):
        damaged = Path(shutil.copytree(killed_log, tmp_path / str(number)))
        flip(wal_of(damaged), pos)
        before = wal_of(damaged).read_bytes()
        for _ in range(2):
            with pytest.raises(LogCorrupted, match="must not vote"):
                entries_of(damaged)
        assert wal_of(damaged).read_bytes() == before, f"byte {pos}"


@pytest.mark.parametrize("mask", [0x01, 0x80, 0xFF])
def test_a_marker_is_found_behind_any_damaged_byte_of_the_last_block(copy: Path, mask: int) -> None:
    """Also after a damaged length of a row or record."""
    wal = wal_of(copy)
    wal.write_bytes(wal.read_bytes()[-(wal.stat().st_size % 32768) :])  # no earlier block has a marker then
    *_, mark, _ = records_of(wal)
    synced = synced_sequence(wal)
    assert synced > 0
    missed = []
    for pos in range(mark - 600, mark):  # several records
        flip(wal, pos, mask)
        if synced_sequence(wal) != synced:
            missed.append(pos)
        flip(wal, pos, mask)
    assert missed == []


@pytest.mark.parametrize("mask", [0x80, 0xFF, 0x40])
@pytest.mark.parametrize("place", [0, 0.5, 1])
def test_record_whose_length_was_damaged_is_no_torn_one(copy: Path, place: float, mask: int) -> None:
    """RocksDB takes a length beyond the end of the file for a torn write.

    It silently dropped all later records.
    """
    wal = wal_of(copy)
    _, *synced, _, _ = records_of(wal)  # the first record continues one of the previous block
    flip(wal, synced[round(place * (len(synced) - 1))] + 5, mask)
    with pytest.raises(LogCorrupted, match="must not vote"):
        entries_of(copy)


def test_header_of_zeros_is_no_end(copy: Path) -> None:
    """RocksDB takes it for reserved space that was not written yet."""
    wal = wal_of(copy)
    content = bytearray(wal.read_bytes())
    records = records_of(wal)
    middle = records[len(records) // 2]
    content[middle : middle + 7] = bytes(7)
    wal.write_bytes(content)
    with pytest.raises(LogCorrupted, match="must not vote"):
        entries_of(copy)


def test_torn_last_record_is_dropped_and_all_before_it_is_there(killed_log: Path, tmp_path: Path) -> None:
    """After a crash during a write, the sync of that entry had not ended, so it was not acknowledged."""
    wal = wal_of(killed_log)
    last_record_bytes = wal.stat().st_size - records_of(wal)[-1]
    for cut in range(1, last_record_bytes + 1, 9):
        torn = Path(shutil.copytree(killed_log, tmp_path / str(cut)))
        with open(wal_of(torn), "r+b") as file:
            file.truncate(wal.stat().st_size - cut)
        assert entries_of(torn) == expected(ENTRY_COUNT)


def test_log_torn_anywhere_is_a_prefix_and_grows_again(killed_log: Path, tmp_path: Path) -> None:
    """Power loss: whatever part of the end is missing, the rest has no gap and can be appended to."""
    size = wal_of(killed_log).stat().st_size
    rng = random.Random(2)
    for cut in [0, *(rng.randrange(size - 200) for _ in range(12))]:
        torn = Path(shutil.copytree(killed_log, tmp_path / str(cut)))
        with open(wal_of(torn), "r+b") as file:
            file.truncate(size - cut)
        left = len(entries_of(torn))
        store = LogStore(torn, create=False)
        store.group(0).append(HARD_STATE, [Entry(3, left + 1, COMMAND, b"next")])
        store.close()
        assert entries_of(torn) == [*expected(left), Entry(3, left + 1, COMMAND, b"next")]


def other_log(path: Path) -> bytes:
    """Return the write-ahead log of another database, which a client has stored as a value."""
    database = Rdict(str(path), Options(raw_mode=True))
    for number in range(3000):
        database[b"user:%06d" % number] = b"%050d" % number
    database.flush_wal(True)
    (wal,) = path.glob("*.log")
    content = wal.read_bytes()
    database.close()
    return content


def forged_marks(_: Path) -> bytes:
    """Return records that claim that everything was synced, at any possible start of a block."""
    payload = bytes(8) + b"\x01\0\0\0" + b"\0\x0c" + b"\xff" * 12
    return (bytes(4) + len(payload).to_bytes(2, "little") + b"\x01" + payload) * 6000


@pytest.mark.parametrize("make_value", [other_log, forged_marks, lambda _: bytes(200_000)])
def test_loss_of_power_is_no_damage_whatever_clients_store(
    tmp_path: Path, make_value: Callable[[Path], bytes]
) -> None:
    """Any of the pages that were not synced may be on disk. The others are cut off or contain zeros."""
    value = make_value(tmp_path / "other")
    (tmp_path / "value").write_bytes(value)
    synced_bytes = int(
        subprocess.check_output([sys.executable, "-c", LOSER, str(tmp_path / "log"), str(tmp_path / "value")])
    )
    content = wal_of(tmp_path / "log").read_bytes()
    rng = random.Random(3)
    for number in range(30):
        end = rng.randrange(synced_bytes, len(content) + 1)
        left = bytearray(content[: end if number % 2 else len(content)])
        for page in range(synced_bytes // 4096 * 4096, len(left), 4096):
            if rng.random() < (0, 0.1, 0.9)[number % 3]:
                first, end = max(page, synced_bytes), min(page + 4096, len(left))
                left[first:end] = bytes(end - first)
        torn = Path(shutil.copytree(tmp_path / "log", tmp_path / str(number)))
        wal_of(torn).write_bytes(left)
        assert entries_of(torn)[:20] == expected(20), f"loss {number}"


def test_missing_write_ahead_log_is_refused(copy: Path) -> None:
    """RocksDB opens without it as if nothing had been written since the last table."""
    wal_of(copy).unlink()
    with pytest.raises(LogCorrupted, match="write-ahead log"):
        entries_of(copy)


def test_missing_log_is_not_replaced_by_an_empty_one(tmp_path: Path) -> None:
    """A node whose log/ was deleted has forgotten its votes. It must not start like a new one."""
    with pytest.raises(StorageFailure, match="no database"):
        LogStore(tmp_path / "log", create=False)
    assert not (tmp_path / "log").exists()


@pytest.mark.parametrize("lost", ["CURRENT", "MANIFEST-*"])
def test_missing_files_of_the_database_are_refused(copy: Path, lost: str) -> None:
    """An incomplete log must not be taken for a new one."""
    for file in copy.glob(lost):
        file.unlink()
    with pytest.raises(StorageFailure):
        entries_of(copy)


def test_directory_that_can_not_be_listed_is_no_damage(tmp_path: Path) -> None:
    """A missing permission must not be reported as a missing log."""
    path = tmp_path / "log"
    path.write_bytes(b"")
    with pytest.raises(StorageFailure) as refused:
        check_write_ahead_log(path)
    assert not isinstance(refused.value, LogCorrupted)
    path.unlink()
    with pytest.raises(LogCorrupted, match="there is no write-ahead log"):
        check_write_ahead_log(path)
