"""The two state machines of the library, as a group sees them.

`RowMachine` is for a `State`. The user's code never runs when an entry is applied. The leader runs each
command on a draft, as it runs a Lua script (see `machine.scripts`), and logs the rows that it changed:

    submitted   REHEARSED | name | arguments [| key of `once` | milliseconds to keep it]
    logged      "rows" | reply | row key | row | row key | row ...
    logged      "expire" | key of an expiry row | key of an expiry row ...

So commands may use clocks and random numbers, and no release has to run the calls of an earlier one.

`ByteMachine` is for a `StateMachine`, which does run on every replica:

    logged      "" | command
"""

from __future__ import annotations

import logging
import traceback
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from hashlib import blake2b
from itertools import chain, islice
from typing import Any, Final, Protocol, TypeVar

import msgspec

from raftkv.config.settings import Config
from raftkv.group.clock import Clock
from raftkv.group.face import Front
from raftkv.keyspace.levels import FIRST_LEVEL
from raftkv.keyspace.rows import AppliedState, RowStore
from raftkv.machine.batch import Batch, Run
from raftkv.raft.types import EntryId
from raftkv.replica.errors import (
    NO_SPACE_TEXT,
    RESULT,
    CommandFailed,
    KeyReused,
    NotDone,
    Refusal,
    Stopped,
    error_reply,
)
from raftkv.replica.rows import (
    EXPIRIES_FIRST,
    EXPIRY_PREFIX_BYTES,
    TABLE_MARK,
    Changes,
    Draft,
    StoredRows,
    field_row_of,
)
from raftkv.replica.state import State, changes_of, open_state, schema_of
from raftkv.replica.table import Visit, count_row
from raftkv.transport.complaints import Complaints

log = logging.getLogger(__name__)

_ROWS: Final = b"rows"
_EXPIRE: Final = b"expire"
#: Size of the effects after which an entry takes no more commands.
_ENTRY_BYTES_MAX: Final = 16 << 20
#: Size of the keys after which an entry expires no more.
_EXPIRY_BYTES_MAX: Final = 1 << 20
_BUSY: Final = error_reply(NotDone("the leader is busy with other commands"))

_PIECES_FIRST: Final = b"\x22"
_PIECES_END: Final = b"\x23"
_PIECE_BYTES: Final = 1 << 20

_Result = TypeVar("_Result")


class LibraryMachine(Front, ABC):
    """What both machines share. They apply whole entries, and have no levels; see `AppliedMachine`."""

    level = FIRST_LEVEL
    is_in_command = is_observed = has_passwords = False
    made_bytes = 0
    #: The user's code may look at the local state at any time.
    droppable_rows = None

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self.begin_anew()

    def begin_anew(self) -> None:
        self.applied = self._store.applied

    def is_write_stopped(self) -> bool:
        return self._store.is_write_stopped()

    def apply(
        self, entry_id: EntryId, batch: Batch, _stops: deque[int], _on_stop: object, **_limits: object
    ) -> list[Any]:
        self._advance(entry_id, batch.time_ms, self.applied.membership)
        return [self._apply_command(words) for run in batch.runs for words in run.commands]

    def apply_empty(self, entry_id: EntryId) -> None:
        self._advance(entry_id, self.applied.log_time_ms, self.applied.membership)

    def apply_membership(self, entry_id: EntryId, membership: bytes) -> None:
        self._advance(entry_id, self.applied.log_time_ms, membership)

    def apply_level(self, entry_id: EntryId, _payload: bytes) -> None:
        raise Stopped(f"entry {entry_id.index} needs a newer release of raftkv")

    def expiry_commands(self, _time_ms: int, _count_max: int) -> list[Run]:
        return []

    def _advance(self, entry_id: EntryId, time_ms: int, membership: bytes) -> None:
        before = self.applied
        assert entry_id.index == before.index + 1, f"entry {entry_id.index} applied after {before.index}"
        self.applied = AppliedState(entry_id.index, entry_id.term, time_ms, membership)

    @abstractmethod
    def _apply_command(self, words: list[bytes]) -> bytes:
        """Apply one logged command, and return its reply."""

    @abstractmethod
    def commit(self) -> int:
        """Store what was applied. Return the number of ranges deleted. Raises WriteStalled."""


class RowMachine(LibraryMachine):
    """Stores the rows of a State, and runs its methods."""

    def __init__(self, kind: type[State], store: RowStore, config: Config, clock: Clock) -> None:
        self._kind, self._schema, self._bytes_max = kind, schema_of(kind), config.command_bytes_max
        self._complaints = Complaints(log, interval_ms=5000, clock_ns=clock.now_ns)
        super().__init__(store)

    def begin_anew(self) -> None:
        super().begin_anew()
        self._stored = StoredRows(self._store)
        #: The changes that are applied and not stored yet.
        self._pending = Draft(self._stored)
        for row_key in self._stored.field_rows():
            self._check_field(row_key)

    def _check_field(self, row_key: bytes) -> None:
        """Raise Stopped if the class lacks a field. After a rename, the data would seem to be gone."""
        if row_key not in self._schema.known_rows:
            label, kind = row_key[1:-1].decode(), self._kind.__name__
            name = label.removesuffix(TABLE_MARK)
            raise Stopped(
                f"the stored state has the {'field' if name == label else 'Table'} {name!r}, which {kind}"
                f" lacks; declare it again, or list it in {kind}.dropped if its data is not needed"
            )

    # -- applying ---------------------------------------------------------------------------

    def _apply_command(self, words: list[bytes]) -> bytes:
        pending = self._pending
        if words[0] == _ROWS:
            pending.changes.update(zip(words[2::2], words[3::2], strict=True))
            return words[1]
        assert words[0] == _EXPIRE, f"unknown command {words[0]!r} in the log"
        # A command between the leader's look and this entry may have renewed an entry. Its row is gone then.
        for expiry_key in filter(pending.get, words[1:]):
            row_key = expiry_key[EXPIRY_PREFIX_BYTES:]
            table_row = field_row_of(row_key)
            pending.changes[table_row] = count_row(pending.get(table_row), -1)
            pending.changes[expiry_key] = pending.changes[row_key] = b""
        return b""

    def commit(self) -> int:
        changes = self._pending.changes
        for row_key in {field_row_of(key) for key, row in changes.items() if row and key < EXPIRIES_FIRST}:
            self._check_field(row_key)
        self._store.write({key: row or None for key, row in changes.items()}, (), self.applied)
        self._stored.note_stored(changes)
        changes.clear()
        return 0

    def expiry_commands(self, time_ms: int, count_max: int) -> list[Run]:
        due, size_bytes = [], 0
        for expiry_key in islice(self._stored.due(time_ms), count_max):
            due.append(expiry_key)
            if (size_bytes := size_bytes + len(expiry_key)) >= _EXPIRY_BYTES_MAX:
                break
        return [Run(0, [[_EXPIRE, *due]])] if due else []

    # -- the user's code --------------------------------------------------------------------

    def read(self, function: Callable[[Any], _Result], now_ms: int) -> tuple[_Result, bool]:
        """Call a function with the stored state. Return its result, and True if it has asked for the time.

        Entries expire by the time of the log, which is the same on all replicas.
        """
        time_ms = self._store.applied.log_time_ms
        visit = Visit(Draft(self._stored), lambda: max(now_ms, time_ms), lambda: time_ms, is_read=True)
        try:
            return function(open_state(self._kind, visit)), visit.has_used_now
        finally:
            visit.is_over = True
            if visit.draft.failure is not None:
                raise visit.draft.failure

    def adds_data(self, _command: list[bytes]) -> bool:
        return False  # only the rehearsal can tell

    def rehearse(self, entry: Batch, is_time_up: Callable[[], bool], may_add: bool) -> Iterator[None]:
        assert self.applied == self._store.applied, "there are changes that are not stored"
        draft, time_ms, total_bytes = Draft(self._stored), entry.time_ms, 0
        # New runs, because the old ones are proposed again if this entry is not.
        entry.runs = [Run(run.db, list(run.commands), run.origin) for run in entry.runs]
        for run in entry.runs:
            for position, (_, *words) in enumerate(run.commands):
                yield
                reply, changes = _BUSY, Changes()
                if total_bytes <= _ENTRY_BYTES_MAX and not is_time_up():
                    reply, changes = self._run(draft, lambda: time_ms, *words, may_add=may_add)
                if draft.failure is not None:
                    raise draft.failure
                effects = [_ROWS, reply, *chain.from_iterable(changes.items())]
                if (size_bytes := sum(map(len, effects))) > self._bytes_max:
                    too_large = CommandFailed("its changes and its result exceed command_bytes_max")
                    effects = [_ROWS, error_reply(too_large)]
                else:
                    draft.changes.update(changes)
                    total_bytes += size_bytes
                run.commands[position] = effects

    def _run(
        self, draft: Draft, time_ms: Callable[[], int], name: bytes, data: bytes, *once: bytes, may_add: bool
    ) -> tuple[bytes, Changes]:
        """Run a command. Return its reply, and its changes."""
        visit = Visit(draft, time_ms, time_ms)
        state = open_state(self._kind, visit)
        try:
            if (method := self._schema.commands.get(name.decode())) is None:
                raise TypeError("the leader's class has no such command")
            arguments = method.decode_call(data)
            if once:
                key, digest = once[0].decode(), _digest_of(name, arguments, data)
                if (kept := state._once.get(key)) is not None:
                    reused = KeyReused(f"the key {key!r} was used for another command or other arguments")
                    return kept[1] if kept[0] == digest else error_reply(reused), {}
            try:
                reply = RESULT + method.run(state, arguments)
            except Refusal as refusal:
                reply, state = error_reply(refusal), open_state(self._kind, visit)  # drops its changes
            if not may_add and _grown_bytes(draft, changes_of(state)) > 0:
                return error_reply(NotDone(NO_SPACE_TEXT)), {}
            if once:
                state._once[key] = digest, reply
                state._once.expire(key, int(once[1]) / 1000)
            return reply, changes_of(state)
        except BaseException as error:  # noqa: BLE001 - a bug of the user must not stop the leader
            return self.failure_reply(name.decode(errors="replace"), error), {}
        finally:
            visit.is_over = True

    def failure_reply(self, name: str, error: BaseException) -> bytes:
        """Log that a method has failed, at a limited rate, and return the reply for its caller."""
        if isinstance(error, KeyboardInterrupt):  # the way out of an endless loop
            raise error
        if self._complaints.admit(f"{name[:100]} {type(error)}") is not None:
            log.error("%s.%s failed", self._kind.__name__, name[:100], exc_info=error)
        text = "".join(traceback.format_exception_only(error)).strip()  # `str` itself may fail
        return error_reply(CommandFailed(f"{self._kind.__name__}.{name}: {text}"))


def _grown_bytes(draft: Draft, changes: Changes) -> int:
    """Return by how much these changes make the rows larger."""
    return sum(len(row) - len(draft.get(row_key)) for row_key, row in changes.items())


def _digest_of(name: bytes, arguments: dict[str, Any], data: bytes) -> bytes:
    """Return a digest of a call, which does not depend on the order of sets and of keyword arguments."""
    try:
        data = msgspec.msgpack.encode(arguments, order="deterministic")
    except TypeError:  # a set or a dict that can't be sorted, as of enums
        data = _unordered(msgspec.msgpack.decode(data))
    return blake2b(b"%b %b" % (name, data), digest_size=16).digest()


def _unordered(value: object) -> bytes:
    """Encode a plain value with its lists and dicts sorted. Sets were lists on their way."""
    if isinstance(value, dict):
        value = sorted(_unordered(key) + _unordered(each) for key, each in value.items())
    elif isinstance(value, list):
        value = sorted(map(_unordered, value))
    return msgspec.msgpack.encode(value)


class StateMachine(Protocol):
    """A state in memory that brings its own encoding. Every replica applies every command.

    `apply` must depend only on its arguments and the state, on every machine and in every release. If it
    raises, all replicas stop, and again at each start. docs/library/bytes.md has the rules.
    """

    def apply(self, command: bytes, time_ms: int, /) -> bytes | None:
        """Change the state, and return the result. `time_ms` is the time of the command's log entry."""

    def snapshot(self) -> bytes:
        """Return the whole state."""

    def restore(self, snapshot: bytes, /) -> None:
        """Replace the whole state by one that `snapshot` has returned."""


class ByteMachine(LibraryMachine):
    """Runs a StateMachine. From time to time it stores a snapshot, so that the log can be dropped."""

    def __init__(self, machine: StateMachine, store: RowStore, config: Config) -> None:
        self._machine, self._config = machine, config
        super().__init__(store)

    def begin_anew(self) -> None:
        super().begin_anew()
        snapshot = b"".join([piece for _, piece in self._store.scan(_PIECES_FIRST, _PIECES_END)])
        if self.applied.index:
            self._machine.restore(snapshot)
        elif not isinstance(self._machine.snapshot(), bytes):  # otherwise all replicas would stop much later
            raise Stopped(f"{type(self._machine).__name__}.snapshot must return bytes")
        self._note_snapshot(snapshot)

    def _note_snapshot(self, snapshot: bytes) -> None:
        #: The next snapshot is due when one of these is used up.
        self._commands_left = self._config.flush_commands_max
        self._bytes_left = max(self._config.flush_bytes_max, len(snapshot))

    def _apply_command(self, words: list[bytes]) -> bytes:
        self._commands_left -= 1
        self._bytes_left -= len(words[1])
        return RESULT + (self._machine.apply(words[1], self.applied.log_time_ms) or b"")

    def commit(self) -> int:
        if self._commands_left > 0 and self._bytes_left > 0:
            return 0
        snapshot = self._machine.snapshot()
        pieces = {
            _PIECES_FIRST + first.to_bytes(8): snapshot[first : first + _PIECE_BYTES]
            for first in range(0, len(snapshot), _PIECE_BYTES)
        }
        self._store.write(pieces, [(_PIECES_FIRST, _PIECES_END)], self.applied)
        self._note_snapshot(snapshot)
        return 1
