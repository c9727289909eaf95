"""Copies the JSON documents that a followed source changes, instead of repeating its JSON commands.

Each JSON module gives paths and arithmetic another meaning. So a batch of the stream loses its JSON commands,
and ends with the documents as the source has them now. The copies and the position are one write, so the
importer has nothing to remember when it is killed.

A copy is newer than its batch, and the commands in between are still to come. That could break them:

1. The source runs JSON.DEL k, RPUSH k, DEL k and JSON.SET k. The copy for JSON.DEL is in the way of RPUSH.
2. It runs JSON.SET a and RENAME a b. The copy for JSON.SET finds nothing, so RENAME lacks its key.

So from the first JSON command on, only the keys of other types are exactly as at the position. Any other name
may have any document or none, and any expiry time may be newer. Three rules make that harmless:

* A copy never replaces a key of another type; see IFJSON in `server.rdb.imports`.
* No command sees a copy. The documents at its keys are deleted first. RENAME, COPY and MOVE get a
  placeholder to carry instead, and SET and MSETEX lose their condition XX.
* If a command can leave a document behind, or depends on an expiry time, its keys are copied afterwards.

Therefore a key is right once the last command that names it is imported. SWAPDB names no keys, so the import
starts over if a copy has overtaken it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import lru_cache
from typing import Any, Final

from raftkv.admin.connection import AdminError
from raftkv.migrate.batches import MustStartOver, Step, rounding_text
from raftkv.migrate.differences import MISSING, NO_EXPIRY
from raftkv.migrate.shards import destination_db
from raftkv.server.core.command_table import CommandTable, keys_of
from raftkv.server.core.resp.replies import quoted
from raftkv.server.rdb.file_reader import Command, Limits, try_restore
from raftkv.server.rdb.imports import IF_JSON
from raftkv.server.rdb.json_values import has_document

#: A database, and the name of a key.
_Key = tuple[int, bytes]
#: Sends a pipeline to the source. Returns the replies, and the offset of its stream after them.
Ask = Callable[[list[Command]], Awaitable[tuple[list[Any], int]]]

#: The documents of one batch take at most so much memory in the source, unless it has a single command.
COPIES_BYTES_MAX: Final = 8 << 20
#: Number of messages about rounded numbers that are remembered, so that they are not repeated.
_ROUNDINGS_COUNT_MAX: Final = 1000

_CARRYING: Final = frozenset(b"rename renamenx copy move".split())
_EXPIRING: Final = frozenset(b"expire pexpire expireat pexpireat persist".split())
_SETTING: Final = frozenset(b"set msetex".split())
#: These commands do the same whatever their keys hold.
_OVERWRITING: Final = frozenset(b"del unlink mset".split())


class DocumentCopier:
    """Rewrites the batches of one master's stream."""

    def __init__(
        self,
        ask: Ask,
        table: CommandTable,
        limits: Limits,
        *,
        copied_offset: int,
        on_rounding: Callable[[str], None],
    ) -> None:
        self._ask = ask
        self._table = table
        self._limits = limits
        self._on_rounding = lru_cache(_ROUNDINGS_COUNT_MAX)(on_rounding)
        #: No copy is newer than this offset of the stream. 0 until the first copy.
        self.copied_offset = copied_offset

    async def rewrite(self, batch: list[Step]) -> list[Step] | None:
        """Return the steps to apply in one write instead of `batch`. None if the batch must be split first.

        Raises AdminError, MustStartOver.
        """
        steps: list[Step] = []
        stale: set[_Key] = set()
        for step in batch:
            command = step.command
            name = command[0].lower() if command else b""
            if name.startswith(b"json.") or (name == b"restore" and has_document(command[3])):
                stale.add((step.db, command[1]))
                if name == b"restore":  # unlike a copy, it may replace a key of another type
                    steps.append(step._replace(command=[b"DEL", command[1]]))
                continue
            if name == b"swapdb" and (stale or step.offset <= self.copied_offset):
                raise MustStartOver("the source has run SWAPDB while JSON documents were being copied")
            if command and (stale or self.copied_offset) and name not in _OVERWRITING:
                keys = self._keys_of(name, step)
                steps += (step._replace(command=[IF_JSON, b"DEL", key], db=db) for db, key in keys)
                if name in _CARRYING:
                    steps.append(step._replace(command=[IF_JSON, b"JSON.SET", command[1], b"$", b"null"]))
                if name in _SETTING:
                    step = step._replace(command=_without_xx(name, command))
                keeps_expiry = name in _SETTING and b"keepttl" in map(bytes.lower, command[3:])
                if name in _CARRYING or name in _EXPIRING or keeps_expiry:
                    stale.update(keys)
            steps.append(step)
        if not stale:
            return steps

        keys = sorted(stale)
        kinds = await self._read(keys, b"TYPE")
        documents = [key for key in keys if kinds[key] == b"ReJSON-RL"]
        if len(batch) > 1 and len(documents) > 1:
            sizes = await self._read(documents, b"MEMORY", b"USAGE")
            if sum(filter(None, sizes.values())) > COPIES_BYTES_MAX:
                return None
        # A key may change between these reads. Then a later command of the stream names it again.
        payloads = await self._read(documents, b"DUMP")
        expiries = await self._read_expiries(keys)
        return steps + await asyncio.to_thread(self._copies, batch[-1], payloads, expiries)

    def _keys_of(self, name: bytes, step: Step) -> list[_Key]:
        command = step.command
        if name in _CARRYING:
            destination = command[1 if name == b"move" else 2]
            return [(step.db, command[1]), (destination_db(name, step.db, command), destination)]
        spec = self._table.find(command)
        if spec is None or not spec.accepts(len(command)):
            return []  # the cluster refuses the command, and says why
        return [(step.db, key) for key in keys_of(spec, command)]

    async def _read(self, keys: Iterable[_Key], *words: bytes) -> dict[_Key, Any]:
        """Return the source's reply to the command `words` for each key. Raises AdminError."""
        requests = []
        indexes = {}
        selected_db = None
        for db, key in keys:
            if db != selected_db:
                selected_db = db
                requests.append([b"SELECT", b"%d" % db])
            indexes[db, key] = len(requests)
            requests.append([*words, key])
        if not requests:
            return {}
        replies, offset = await self._ask(requests)
        self.copied_offset = max(self.copied_offset, offset)
        for request, reply in zip(requests, replies, strict=True):
            if isinstance(reply, Exception):
                raise AdminError(f"the source answers {request[0].decode()} with: {reply}")
        return {key: replies[index] for key, index in indexes.items()}

    async def _read_expiries(self, keys: list[_Key]) -> dict[_Key, int]:
        """Return the replies to PEXPIRETIME. Redis before 7.0 lacks it, so there the local clock helps."""
        try:
            return await self._read(keys, b"PEXPIRETIME")
        except AdminError as failure:
            if "ERR unknown command" not in str(failure):
                raise
        left = await self._read(keys, b"PTTL")
        now_ms = time.time_ns() // 1_000_000
        return {key: left_ms if left_ms < 0 else now_ms + left_ms for key, left_ms in left.items()}

    def _copies(
        self, last: Step, payloads: dict[_Key, bytes | None], expiries: dict[_Key, int]
    ) -> list[Step]:
        """Return the steps that store what was read, at the place of the step `last`. Raises AdminError."""
        steps: list[Step] = []
        for (db, key), expires_ms in expiries.items():
            command = [b"DEL", key]
            if (payload := payloads.get((db, key))) and has_document(payload):
                command = [b"RESTORE", key, b"0", payload, b"REPLACE"]
                blocker, rounding = try_restore(command, self._limits)
                if blocker:
                    raise AdminError(f"the key {quoted(key)} (database {db}) can't be imported: {blocker}")
                if rounding:
                    self._on_rounding(rounding_text(db, key, rounding))
            steps.append(last._replace(command=[IF_JSON, *command], db=db))
            if expires_ms == NO_EXPIRY:
                steps.append(last._replace(command=[b"PERSIST", key], db=db))
            elif expires_ms != MISSING:
                steps.append(last._replace(command=[b"PEXPIREAT", key, b"%d" % expires_ms], db=db))
        return steps


def _without_xx(name: bytes, command: Command) -> Command:
    """Return a SET or MSETEX that does not need its keys to exist. A master sends it only if they did."""
    first = 3 if name == b"set" else 2 + 2 * int(command[1])
    options = command[first:]
    if any(word.lower().startswith(b"if") for word in options):  # IFEQ excludes XX, but may compare with "xx"
        return command
    return command[:first] + [word for word in options if word.lower() != b"xx"]
