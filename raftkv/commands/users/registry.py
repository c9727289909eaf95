"""Stores users in the replicated state, and keeps a node's copy of them in memory.

The client's node checks each request, but it may lag. So a user gets a new number, its stamp, whenever its
rights change. That revokes the old stamp. A write carries the stamp with which it was checked (see `Run.db`),
and replicas refuse it if an earlier entry has revoked that stamp. The stamp also tells the leader which
user's rights apply to a script.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from itertools import islice
from typing import Final

from msgspec import Struct, msgpack

from raftkv.commands.table import CommandRefused, CommandSpec
from raftkv.commands.users.rights import DEFAULT_USER, Denial, User
from raftkv.commands.users.rules import apply_rules, count_rules
from raftkv.keyspace.keyspace import ROW_WORK, Keyspace
from raftkv.keyspace.rows import STAMPS_FIRST, USERS_FIRST, USERS_SUMMARY_ROW
from raftkv.resp.replies import OK, Error, Reply, try_again

#: What ACL SETUSER and ACL DELUSER put into the log. Clients can't send these.
SET_USER: Final = b"\x00set-user"
DELETE_USERS: Final = b"\x00delete-users"

#: Factor of the stamp in `Run.db`.
STAMP_UNIT: Final = 256
RIGHTS_CHANGED: Final = try_again("the rights of the user have just changed, nothing was done")

#: Size of all users' rows, which nodes load without a pause. A row counts at least `_ROW_BYTES_MIN`.
_USERS_BYTES_MAX: Final = 1 << 20
_ROW_BYTES_MIN: Final = 256
_INCIDENTS_MAX: Final = 128
#: What a transaction is charged for each rule that it applies, for each byte of a user that it changes, and
#: for each revoked stamp in the summary, which every change writes again.
_RULE_WORK: Final = 4096
_USER_BYTE_WORK: Final = 16
_STAMP_WORK: Final = 32

decode_user: Final = msgpack.Decoder(User).decode


class _UsersSummary(Struct, array_like=True):
    last_stamp: int = 0
    size_bytes: int = 0
    #: `Keyspace.version` of the last entry that changed users, and the stamps that it revoked.
    version: int = 0
    revoked: list[int] = []


def _read_summary(keyspace: Keyspace) -> _UsersSummary:
    """Return the summary, with only the stamps that the current entry has revoked."""
    row = keyspace.rows.get(USERS_SUMMARY_ROW)
    summary = msgpack.decode(row, type=_UsersSummary) if row else _UsersSummary()
    if summary.version != keyspace.version:
        summary.version, summary.revoked = keyspace.version, []
    return summary


def _stamp_row(stamp: int) -> bytes:
    return STAMPS_FIRST + stamp.to_bytes(8, "big")


def _read_user(keyspace: Keyspace, name: bytes) -> User | None:
    row = keyspace.rows.get(USERS_FIRST + name)
    return decode_user(row) if row else None


@dataclass(slots=True)
class Incident:
    """An entry of ACL LOG."""

    #: Reason, context, object and user name.
    facts: tuple[bytes, ...]
    number: int
    created_ms: int
    updated_ms: int = 0
    count: int = 0
    client: bytes = b""


class Users:
    """The users as of the last commit, and the requests that this node has denied."""

    def __init__(self) -> None:
        self.by_name: dict[bytes, User] = {}
        self.by_stamp = {0: DEFAULT_USER}
        #: Names of users whose rows may have changed since the last `load`.
        self.touched: set[bytes] = set()
        #: Called with the names of changed and deleted users.
        self.on_change: Callable[[set[bytes]], None] = lambda _names: None
        #: The newest first.
        self.incidents: deque[Incident] = deque(maxlen=_INCIDENTS_MAX)
        self._incidents_count = 0
        #: Number of denials by reason.
        self.denials: Counter[str] = Counter()

    def load_all(self, keyspace: Keyspace) -> None:
        rows = keyspace.rows.scan(USERS_FIRST, STAMPS_FIRST)
        self.touched.update(self.by_name, [row_key.removeprefix(USERS_FIRST) for row_key, _ in rows])
        self.load(keyspace)

    def load(self, keyspace: Keyspace) -> None:
        """Read the `touched` users again."""
        touched, self.touched, changed = self.touched, set(), set()
        for name in touched:
            old, new = self.by_name.get(name), _read_user(keyspace, name)
            if old != new:
                changed.add(name)
                if old:
                    del self.by_name[name], self.by_stamp[old.stamp]
                if new:
                    self.by_name[name] = self.by_stamp[new.stamp] = new
        if changed:
            self.on_change(changed)

    def is_revoked(self, keyspace: Keyspace, stamp: int) -> bool:
        """True if an earlier entry has revoked the stamp.

        Revocations by the current entry do not count. Replicas pause at different points of an entry and ask
        again when they continue, so the answer must be the same throughout it.
        """
        if stamp in self.by_stamp and not self.touched:
            return False
        return keyspace.rows.get(_stamp_row(stamp)) is None and stamp not in _read_summary(keyspace).revoked

    def note(self, denial: Denial, context: bytes, name: bytes, now_ms: int, client: bytes = b"") -> None:
        """Add a denial to ACL LOG. If it repeats a recent one, raise the count of that instead."""
        self.denials[denial.reason] += 1
        facts = (denial.reason.encode(), context, denial.name[:1024], name[:1024])
        for incident in islice(self.incidents, 10):
            if incident.facts == facts and now_ms - incident.updated_ms <= 60_000:
                self.incidents.remove(incident)
                break
        else:
            incident = Incident(facts, self._incidents_count, now_ms)
            self._incidents_count += 1
        incident.count, incident.updated_ms, incident.client = incident.count + 1, now_ms, client
        self.incidents.appendleft(incident)

    # -- commands in the log ----------------------------------------------------------------

    def commands(self) -> list[CommandSpec]:
        return [
            CommandSpec(name=name, arity=-2, flags=frozenset({"write"}), handler=handler)
            for name, handler in ((SET_USER, self._on_set), (DELETE_USERS, self._on_delete))
        ]

    def _on_set(self, keyspace: Keyspace, args: list[bytes]) -> Reply:
        _, name, required, *rules = args
        row, rules_count = keyspace.rows.get(USERS_FIRST + name) or b"", count_rules(rules)
        keyspace.work += 256 * ROW_WORK * (3 + rules_count)  # the user itself costs as much as three rules
        keyspace.charge(_RULE_WORK * rules_count + _USER_BYTE_WORK * len(row))
        user = _read_user(keyspace, name) or (
            deepcopy(DEFAULT_USER)
            if name == DEFAULT_USER.name
            else User(name, first_stamp=_read_summary(keyspace).last_stamp + 1)
        )
        apply_rules(user, rules, required)
        self._replace(keyspace, name, user)
        return OK

    def _on_delete(self, keyspace: Keyspace, args: list[bytes]) -> Reply:
        return keyspace.count_keys(args[1:], lambda name: self._replace(keyspace, name, None))

    def _replace(self, keyspace: Keyspace, name: bytes, new: User | None) -> bool:
        """Store or delete a user. Return True if it had a row."""
        rows, old, summary = keyspace.rows, _read_user(keyspace, name), _read_summary(keyspace)
        keyspace.work += 64 * ROW_WORK
        keyspace.charge(ROW_WORK + _STAMP_WORK * len(summary.revoked))
        has_same_rights = old and new and old.selectors == new.selectors
        if new and not has_same_rights:
            new.stamp = summary.last_stamp = summary.last_stamp + 1
        old_bytes, new_bytes = (
            max(len(msgpack.encode(each)), _ROW_BYTES_MIN) if each else 0 for each in (old, new)
        )
        summary.size_bytes += new_bytes - old_bytes
        if summary.size_bytes > _USERS_BYTES_MAX:
            raise CommandRefused(Error("ERR there are too many users and rules, nothing was done"))
        if old and not has_same_rights:
            rows.delete(_stamp_row(old.stamp))
            summary.revoked.append(old.stamp)
        if new:
            rows.put(_stamp_row(new.stamp), b"")
        rows.change((USERS_FIRST + name, msgpack.encode(new) if new else None))
        rows.put(USERS_SUMMARY_ROW, msgpack.encode(summary))
        self.touched.add(name)
        return old is not None
