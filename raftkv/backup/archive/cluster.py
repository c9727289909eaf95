"""Writes and reads the snapshots and the log of one Raft group in an archive.

A file is stored in parts, each an object that is encrypted by itself. So memory does not depend on the size
of a file, and a killed copier leaves no multipart upload behind.
"""

from __future__ import annotations

import hashlib
import secrets
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Final, TypeVar

from msgspec import DecodeError, Struct, msgpack

from raftkv.backup.archive.errors import ArchiveBusy, ArchiveCorrupted, HistoryMismatch, NotRestorable
from raftkv.backup.archive.history import (
    History,
    Period,
    Position,
    Segment,
    StoredSnapshot,
    Target,
    histories_of,
    newest_history,
    reverts_in,
)
from raftkv.backup.archive.locks import Lock
from raftkv.backup.archive.objects import Keys, read_object, write_object
from raftkv.backup.archive.segments import SEGMENT_BYTES_MAX, Content, make_segments
from raftkv.backup.archive.stores import Store
from raftkv.engine.storage.errors import SnapshotCorrupted, StorageFailure, disk_failures
from raftkv.engine.storage.rocks import is_data_lost
from raftkv.engine.storage.state.manifest import DIGEST_BYTES, MANIFEST_BYTES_MAX, Manifest, SnapshotFile
from raftkv.engine.storage.state.verify import verify_table
from raftkv.raft.types import Entry, ProtocolError

PART_BYTES: Final = 8 << 20
_READ_BYTES: Final = 1 << 20
#: Limits of the objects that are fetched ahead. A day has up to 17,280 small segments, so latency dominates.
_PREFETCH_COUNT_MAX: Final = 32
_PREFETCH_BYTES_MAX: Final = 16 << 20

#: Progress callback: (bytes done, bytes in total).
OnBytes = Callable[[int, int], None]
#: Returns bytes of a node's snapshot: (name of a file, offset, length).
ReadFile = Callable[[str, int, int], bytes]
_Decoded = TypeVar("_Decoded")


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """The content of INFO."""

    cluster_id: str
    #: The number of the shard, and the cluster id of its shard 1. 0 and empty without shards.
    shard: int
    first_shard_id: str
    #: The ids of the groups with the same shard number that were in the archive before this one.
    predecessors: tuple[str, ...]
    #: The version of the last copier.
    release: str
    #: The numbers of all shards, as the last copier has seen them.
    shards: tuple[int, ...] = ()

    @property
    def number(self) -> int:
        """The number of the shard. A cluster without shards counts as shard 1, which it can become."""
        return self.shard or 1

    @property
    def first_id(self) -> str:
        """The id that all shards of the cluster have in common."""
        return self.first_shard_id or self.cluster_id


class _SnapshotContent(Struct):
    manifest: bytes
    node_id: int
    key_tag: str


class ClusterArchive:
    """The folder of one group, from `Archive`. All methods raise ArchiveError."""

    def __init__(self, store: Store, keys: Keys, info: ClusterInfo, now_ms: Callable[[], int]) -> None:
        self.info = info
        self.url = f"{store.url}/{info.cluster_id}"
        self.store = store
        self.now_ms = now_ms
        self._keys = keys

    def histories(self) -> list[History]:
        """List all snapshots and segments, and return their histories in the order of creation."""
        return histories_of(self.store.names(f"{self.info.cluster_id}/histories"))

    def stored_parts(self) -> set[str]:
        """Return the names of all objects in "files/"."""
        return {f"files/{name}" for name in self.store.names(f"{self.info.cluster_id}/files")}

    # -- writing ----------------------------------------------------------------------------

    def new_history(self, reverts_count: int = 0) -> str:
        """Return the name for a new history. The history exists once it has a snapshot or a segment."""
        number = max((int(each.name.partition("-")[0]) for each in self.histories()), default=0)
        suffix = f"-revert{reverts_count}" if reverts_count else ""
        return f"{number + 1:08}-{secrets.token_hex(4)}{suffix}"

    def end_of(self, history: History) -> Position:
        """Return the position after which the log of a history continues."""
        if history.last_segment is None:
            return history.snapshots[-1].position
        return self.content_of(history.last_segment).last

    def add_entries(self, history: str, previous: Position, entries: Sequence[Entry]) -> Position:
        """Store the entries after `previous`, and return the last one's position. Also raises CorruptEntry.

        The caller has checked that the source of the entries has `previous`. A failed call can be repeated.
        """
        for segment, content in make_segments(history, previous, entries, self._keys):
            self._write(segment.name, msgpack.encode(content))
            previous = content.last
        return previous

    def add_snapshot(
        self,
        history: str,
        manifest: Manifest,
        read: ReadFile,
        *,
        node_id: int,
        on_bytes: OnBytes = lambda _done, _total: None,
    ) -> int:
        """Store a node's snapshot, and return the number of bytes that the archive lacked.

        Parts that exist are read back, and replaced if they are damaged. One file at a time is verified in
        the temporary directory. Also raises SnapshotCorrupted, StorageFailure, and the exceptions of `read`.
        """
        tag = self._keys.tag
        new_bytes = 0
        done_bytes = 0
        with Lock(self.store, self.info.cluster_id, "snapshot", self.now_ms) as lock:

            def read_locked(name: str, offset: int, length: int) -> bytes:
                lock.renew()
                return read(name, offset, length)

            # A node removes a snapshot that nobody reads.
            keep_alive = partial(read_locked, manifest.files[0].name, 0, 1)
            stored = self.stored_parts()
            for file in manifest.files:
                on_bytes(done_bytes, manifest.size_bytes)
                done_bytes += file.size_bytes
                lacking = {}
                for offset, name in _parts_of(file, tag).items():
                    keep_alive()
                    if name not in stored or self.fault_of_part(name):
                        lacking[offset] = name
                if not lacking:
                    continue
                with TemporaryDirectory(prefix="raftkv-") as scratch:
                    path = Path(scratch, file.name)
                    _download(file, read_locked, path)
                    with open(path, "rb") as copy:
                        for offset, name in lacking.items():
                            keep_alive()
                            copy.seek(offset)
                            self._write(name, self._keys.encrypt(copy.read(PART_BYTES)))
                            new_bytes += copy.tell() - offset
            on_bytes(done_bytes, manifest.size_bytes)
            lock.renew()
            snapshot = StoredSnapshot(history, Position.of(manifest), self.now_ms())
            self._write(snapshot.name, msgpack.encode(_SnapshotContent(manifest.encode(), node_id, tag)))
            if not self.stored_parts().issuperset(self.parts_of(snapshot)):
                self.store.delete([f"{self.info.cluster_id}/{snapshot.name}"])
                raise ArchiveBusy(f"{self.url}: files of the new snapshot were deleted meanwhile; try again")
        return new_bytes

    # -- reading ----------------------------------------------------------------------------

    def manifest_of(self, snapshot: StoredSnapshot) -> Manifest:
        return self._read_snapshot(snapshot)[0]

    def node_of(self, snapshot: StoredSnapshot) -> int:
        """Return the id of the node that made a snapshot. Only that node's snapshots share files with it."""
        return self._read_snapshot(snapshot)[1].node_id

    def parts_of(self, snapshot: StoredSnapshot) -> dict[str, int]:
        """Return the names of the objects with a snapshot's files, and their sizes before encryption."""
        manifest, content = self._read_snapshot(snapshot)
        return {
            name: min(PART_BYTES, file.size_bytes - offset)
            for file in manifest.files
            for offset, name in _parts_of(file, content.key_tag).items()
        }

    def content_of(self, segment: Segment) -> Content:
        # Compression and the steps may add to the size.
        content = self._decode(segment.name, Content, min(2 * segment.size_bytes, SEGMENT_BYTES_MAX))
        has_all_steps = 0 < len(content.steps) == content.last.index - content.previous.index
        ends = (content.previous.index + 1, content.last.point)
        if not has_all_steps or ends != (segment.first_index, segment.last):
            raise ArchiveCorrupted(
                f"{self.url}/{segment.name} is damaged: it has other entries than it names"
            )
        return content

    def chunks(self, file: SnapshotFile, key_tag: str) -> Iterator[bytes]:
        """Yield the content of a file. Its digest is checked after the last piece."""
        digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
        for name in _parts_of(file, key_tag).values():
            chunk = self._keys.decrypt(self._read(name, PART_BYTES), key_tag, self.url)
            digest.update(chunk)
            yield chunk
        if digest.digest() != file.digest:
            raise ArchiveCorrupted(f"{self.url}/files/{file.digest.hex()}-* is damaged: its digest is wrong")

    def entries(self, history: History, after: Position, last: Position) -> Iterator[Entry]:
        """Yield the entries that follow `after`, up to `last`, and check that they form one chain."""
        segments = takewhile(lambda each: each.first_index <= last.index, history.chain(after.index))
        with closing(self._prefetch(segments)) as fetched:
            while after.index < last.index:
                segment, request = next(fetched)
                url = f"{self.url}/{segment.name}"
                content = request.result()
                content.check_has(after, url)
                if last.index <= segment.last_index:
                    content.check_has(last, url)
                for entry in content.entries(segment, self._keys, url):
                    if entry.index == after.index and not after.is_at(entry):
                        raise HistoryMismatch(f"{url} belongs to another history: it has another {after}")
                    if after.index < entry.index <= last.index:
                        yield entry
                after = content.last

    def _prefetch(
        self, segments: Iterable[Segment]
    ) -> Generator[tuple[Segment, Future[Content]], None, None]:
        """Yield each segment with the request for its content, in order. Later ones are fetched meanwhile."""
        pending: deque[tuple[Segment, Future[Content]]] = deque()
        with ThreadPoolExecutor(_PREFETCH_COUNT_MAX) as pool:
            for segment in segments:
                while pending and (
                    len(pending) == _PREFETCH_COUNT_MAX
                    or segment.size_bytes + sum(each.size_bytes for each, _ in pending) > _PREFETCH_BYTES_MAX
                ):
                    yield pending.popleft()
                pending.append((segment, pool.submit(self.content_of, segment)))
            yield from pending

    def locate(self, target: Target) -> Moment:
        """Return the one moment that `target` means, or raise NotRestorable. That needs no secret key.

        A time means the last entry that is not later, and must not be after the end of its period.
        """
        histories = self.histories()
        periods = [(history, period) for history in histories for period in history.periods]
        if not periods:
            raise NotRestorable(f"{self.url} has no complete snapshot")
        if target == Target():
            newest = newest_history(histories)
            assert newest is not None, "a period has no history"
            target = Target(index=newest.end.index)
            found = [(each, period) for each, period in periods if period.last == newest.end]
        else:
            found = [(each, period) for each, period in periods if period.has(target)]
        if not found:
            raise NotRestorable(f"{self.url} can't restore {target}: {_why_not(target, histories)}")
        places = {self._position_in(history, period, target): (history, period) for history, period in found}
        if target.time_ms is not None:
            # Several periods may have this time. Drop the candidates that only seem to differ from the
            # latest one. If more than one remains, the time is ambiguous.
            best = max(places, key=lambda each: (each.time_ms, each.index))
            if best.time_ms == 0:
                raise NotRestorable(f"{self.url} can't restore {target}: its first write is later")
            for position, (history, _) in list(places.items()):
                # A period may end between two entries of the same millisecond.
                is_cut_short = position.time_ms == best.time_ms and history is not places[best][0]
                # Reverted volumes keep their old time until the next write. That hides no lost write.
                has_no_write_yet = position.time_ms == history.snapshots[0].position.time_ms
                if is_cut_short or (has_no_write_yet and history.name > places[best][0].name):
                    del places[position]
        if len(places) > 1 and not target.occurrence:
            advice = "the time" if target.index else f"the entry, or first:{target}, or last:{target}"
            raise NotRestorable(
                f"{self.url} has {target} more than once, as after a reset of the clock or reverted volumes:"
                f" {' and '.join(map(str, places))}; give --at {advice}"
            )
        ordered = sorted(places, key=lambda each: (reverts_in(places[each][0].name), each.index))
        position = ordered[0 if target.occurrence == "first" else -1]
        history, _ = places[position]
        snapshot = self._base_of(history, position.index)
        if snapshot.position.index == position.index and snapshot.position != position:
            raise HistoryMismatch(f"{self.url}/{snapshot.name} belongs to another history than its log")
        manifest, content = self._read_snapshot(snapshot)
        is_last = all(period.last.index <= position.index for _, period in found)
        return Moment(self, history, position, manifest, content.key_tag, is_last)

    def _base_of(self, history: History, index: int) -> StoredSnapshot:
        """Return the newest complete snapshot that leads to an entry. Without one, return the newest."""
        snapshots = history.snapshots_until(index)[::-1]
        stored = self.stored_parts()
        connected = takewhile(lambda each: history.reach_from(each) >= index, snapshots)
        return next((each for each in connected if not self.missing_from(each, stored)), snapshots[0])

    def _position_in(self, history: History, period: Period, target: Target) -> Position:
        """Return the last entry of a period that is not after the target."""

        def fits(position: Position) -> bool:
            is_inside = period.first.index <= position.index <= period.last.index
            return is_inside and target.distance_to(position.point) <= 0

        positions = [each.position for each in history.snapshots if fits(each.position)]
        if positions and positions[-1].index == target.index:
            return positions[-1]
        last = None
        for segment in history.chain(positions[-1].index if positions else period.first.index - 1):
            if segment.first_index > period.last.index or target.distance_to(segment.first) > 0:
                break
            last = segment
        if last is not None:
            positions += filter(fits, self.content_of(last).positions())
        return max(reversed(positions), key=lambda each: each.index)

    # -- checking, without a secret key -----------------------------------------------------

    def missing_from(self, snapshot: StoredSnapshot, stored: set[str]) -> str | None:
        """Describe an object that a snapshot lacks. None if it is complete. Only the manifest is read.

        `stored` is from `stored_parts`, and must have been listed after the snapshot.
        """
        try:
            missing = self.parts_of(snapshot).keys() - stored
        except ArchiveCorrupted as fault:
            return str(fault)
        return f"{self.url}/{min(missing)} is missing" if missing else None

    def check_complete(self, history_name: str, last_index: int, first_index: int = 0) -> int:
        """Raise ArchiveCorrupted if a history's newest snapshot or its log up to `last_index` lacks an object.

        Only the segments from `first_index` on are listed. Return the value for the next check, so that its
        cost does not grow with the retention period.
        """
        directory = f"{self.info.cluster_id}/histories/{history_name}"
        names = [f"snapshots/{name}" for name in self.store.names(f"{directory}/snapshots")]
        names += (f"log/{name}" for name in self.store.names(f"{directory}/log", after=f"{first_index:016}"))
        history = newest_history(histories_of(f"{history_name}/{name}" for name in names))
        if history is None or not history.snapshots:
            raise ArchiveCorrupted(f"{self.store.url}/{directory} has lost its snapshots")
        snapshot = history.snapshots[-1]
        if fault := self.missing_from(snapshot, self.stored_parts()):
            raise ArchiveCorrupted(fault)
        if (reached := history.reach_from(snapshot)) < last_index:
            raise ArchiveCorrupted(f"{self.store.url}/{directory}/log: entry {reached + 1} is missing")
        return next((each.first_index for each in history.chain(snapshot.position.index)), first_index)

    def fault_of_part(self, name: str) -> str | None:
        """Read a part of a file back, and describe its damage. None if it is intact."""
        try:
            self._read(name, PART_BYTES)
        except ArchiveCorrupted as fault:
            return str(fault)
        return None

    def check_continued(self, history: History, snapshot: StoredSnapshot) -> None:
        """Raise ArchiveCorrupted if a segment follows a snapshot, and can't be replayed on it."""
        if segment := next(history.chain(snapshot.position.index), None):
            self.content_of(segment).check_has(snapshot.position, f"{self.url}/{segment.name}")

    def faults(self, on_bytes: OnBytes = lambda _done, _total: None) -> Iterator[str]:
        """Read all snapshots and segments, and describe each one that is damaged, missing or out of place."""
        found = list(self._faults_in(self.histories(), on_bytes))
        # An agent may have pruned meanwhile. It deletes a manifest before the snapshot's other objects.
        remaining = {each for history in self.histories() for each in history.snapshots} if found else set()
        return (text for text, affected in found if remaining.intersection(affected))

    def _faults_in(
        self, histories: list[History], on_bytes: OnBytes
    ) -> Iterator[tuple[str, list[StoredSnapshot]]]:
        """Yield the description of each fault, and the snapshots whose restores it affects."""
        parts: dict[str, int] = {}
        users = defaultdict(list)
        for history in histories:
            for snapshot in history.snapshots:
                try:
                    for name, size_bytes in self.parts_of(snapshot).items():
                        parts[name] = size_bytes
                        users[name].append(snapshot)
                    self.check_continued(history, snapshot)
                except ArchiveCorrupted as fault:
                    yield str(fault), [snapshot]
        done_bytes = 0
        total_bytes = sum(parts.values())
        total_bytes += sum(segment.size_bytes for history in histories for segment in history.segments())
        for name, size_bytes in parts.items():
            if text := self.fault_of_part(name):
                yield text, users[name]
            done_bytes += size_bytes
            on_bytes(done_bytes, total_bytes)
        for history in histories:
            index = history.snapshots[0].position.index if history.snapshots else history.end.index
            last = None
            for segment, request in self._prefetch(history.segments()):
                if segment.first_index > index + 1:
                    missing = f"the entries {index + 1} to {segment.first_index - 1} are missing"
                    yield (
                        f"{self.url}/histories/{history.name}/log: {missing}",
                        history.snapshots_until(index),
                    )
                index = max(index, segment.last_index)
                try:
                    content = request.result()
                    if last is not None and content.previous.index <= last.index <= segment.last_index:
                        content.check_has(last, f"{self.url}/{segment.name}")
                    if segment.last_index == index:
                        last = content.last
                except ArchiveCorrupted as fault:
                    yield str(fault), history.snapshots_until(segment.last_index)
                done_bytes += segment.size_bytes
                on_bytes(done_bytes, total_bytes)

    # -- objects ----------------------------------------------------------------------------

    def _write(self, name: str, content: bytes) -> None:
        write_object(self.store, f"{self.info.cluster_id}/{name}", content)

    def _read(self, name: str, bytes_max: int) -> bytes:
        return read_object(self.store, f"{self.info.cluster_id}/{name}", bytes_max)

    def _decode(self, name: str, kind: type[_Decoded], bytes_max: int) -> _Decoded:
        try:
            return msgpack.decode(self._read(name, bytes_max), type=kind)
        except DecodeError as error:
            raise ArchiveCorrupted(f"{self.url}/{name} is damaged: {error}") from error

    def _read_snapshot(self, snapshot: StoredSnapshot) -> tuple[Manifest, _SnapshotContent]:
        content = self._decode(snapshot.name, _SnapshotContent, MANIFEST_BYTES_MAX)
        try:
            manifest = Manifest.decode(content.manifest)
        except ProtocolError as error:
            raise ArchiveCorrupted(f"{self.url}/{snapshot.name} is damaged: {error}") from error
        # The tag becomes a part of paths.
        if Position.of(manifest) != snapshot.position or not content.key_tag.isalnum():
            raise ArchiveCorrupted(
                f"{self.url}/{snapshot.name} is damaged: it is not the snapshot that it names"
            )
        return manifest, content


@dataclass(frozen=True, slots=True)
class Moment:
    """The state after one entry: a snapshot, and the entries to replay on it."""

    cluster: ClusterArchive
    history: History
    position: Position
    manifest: Manifest
    key_tag: str
    #: True if the period ends here. The cluster may then have logged more entries with the same time.
    is_last: bool

    @property
    def restored_id(self) -> bytes:
        """The value for `Identity.restored`. It does not depend on the snapshot that a replay starts from."""
        at = self.position
        text = f"{self.cluster.info.cluster_id} {at.index} {at.term} {at.time_ms}"
        return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).digest()

    def chunks(self, file: SnapshotFile) -> Iterator[bytes]:
        """Yield the content of a file of the snapshot. Raises ArchiveError, even after the last piece."""
        return self.cluster.chunks(file, self.key_tag)

    def entries(self) -> Iterator[Entry]:
        """Yield the entries after the snapshot, up to `position`. Raises ArchiveError."""
        return self.cluster.entries(self.history, Position.of(self.manifest), self.position)


def _parts_of(file: SnapshotFile, key_tag: str) -> dict[int, str]:
    """Return the names of a file's parts, by their offsets."""
    return {
        offset: f"files/{file.digest.hex()}-{key_tag}-{offset // PART_BYTES}"
        for offset in range(0, file.size_bytes, PART_BYTES)
    }


def _download(file: SnapshotFile, read: ReadFile, path: Path) -> None:
    """Copy a node's file to `path`, and verify it. Raises SnapshotCorrupted, StorageFailure."""
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    for offset in range(0, file.size_bytes, _READ_BYTES):
        data = read(file.name, offset, min(_READ_BYTES, file.size_bytes - offset))
        digest.update(data)
        with disk_failures(f"copying {file.name} to {gettempdir()} (TMPDIR)"), open(path, "ab") as copy:
            copy.write(data)
    if digest.digest() != file.digest:
        raise SnapshotCorrupted(f"{file.name} has arrived with a wrong digest")
    try:
        if file.is_table:
            verify_table(path, scratch=path.parent)
    except StorageFailure as failure:
        if is_data_lost(failure):
            raise SnapshotCorrupted(str(failure)) from failure
        raise


def _why_not(target: Target, histories: list[History]) -> str:
    """Say why a target can't be restored, and name the nearest moments that can."""
    ends = [end for history in histories for each in history.periods for end in (each.first, each.last)]
    ends.sort(key=lambda end: (target.distance_to(end), end.index))
    before = [end for end in ends if target.distance_to(end) < 0][-1:]
    after = [end for end in ends if target.distance_to(end) >= 0][:1]
    if not before:
        return f"it was pruned, or is older than the first backup; the oldest moment is {after[0]}"
    if after:
        return f"it is in a gap; the nearest moments are {before[0]} and {after[0]}"
    if any(target.distance_to(history.end) >= 0 for history in histories):
        return (
            f"a segment or snapshot before it is missing or unfinished; the nearest moment is {before[0]},"
            " which --at selects"
        )
    return f"the archive ends before it; the newest moment is {before[0]}"
