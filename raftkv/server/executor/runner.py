"""Runs clients' commands, transactions and scripts on a keyspace, each once and to its end.

Their cost is not predicted, but measured while they run. One that exceeds `command_bytes_max` or
`work_ms_max` is undone as a whole, and gets an error.
"""

from __future__ import annotations

import logging
import sys
from typing import Any, Final

from raftkv.engine.group.batch import FULL_ENTRY_BYTES, FULL_ENTRY_NS, SubBatch, memory_of
from raftkv.engine.storage.overlay import LimitExceeded, TooLarge
from raftkv.engine.storage.row_store import RowStoreFailure
from raftkv.server.acl.users import RIGHTS_CHANGED
from raftkv.server.command_table import SCRIPT, WRITE, CommandSpec, CommandTable
from raftkv.server.commands.admin.imports import IMPORTING, is_refused_in_import
from raftkv.server.commands.data.once import Once
from raftkv.server.config.settings import ServerConfig
from raftkv.server.executor.answers import UNCOUNTED
from raftkv.server.executor.calls import run_call
from raftkv.server.executor.cluster_settings import SHARED_CHANGES
from raftkv.server.executor.eviction import NO_LIMIT, Eviction, is_denied_oom
from raftkv.server.executor.scripts import Publication, ScriptRunner, Scripts
from raftkv.server.executor.transactions import EXEC, Transaction, decode_transaction
from raftkv.server.keyspace.errors import StringTooLong, WrongType
from raftkv.server.keyspace.keyspace import Keyspace
from raftkv.server.keyspace.layout import SCRIPTS_FIRST
from raftkv.server.keyspace.ownership import Ownership
from raftkv.server.resp.replies import (
    NO_SPACE,
    OK,
    OUT_OF_MEMORY,
    RESP2,
    CommandError,
    Encoded,
    Error,
    Reply,
    held_bytes_of,
    try_again,
)
from raftkv.server.session.session import split_context
from raftkv.server.slots.rules import NO_TABLE, ONLY_FIRST_SHARD, shard_refusal

log = logging.getLogger(__name__)

TOO_LARGE: Final = Error(
    "ERR what the command, transaction or script changes, collects and returns exceeds command-bytes-max,"
    " nothing was done; do the work in parts, with fewer keys or elements each"
)
TOO_SLOW: Final = Error(
    "ERR the command, transaction or script has run for two thirds of busy-ms-max, nothing was done;"
    " do the work in parts, with fewer keys or elements each"
)
_EXEC_OUT_OF_MEMORY: Final = Error(f"EXECABORT Transaction discarded because of: {OUT_OF_MEMORY.text}")
_NOT_FIRST_SHARD: Final = try_again("only shard 1 changes users and cluster settings, nothing was done")


class Runner:
    """Runs the commands of one entry, or one read-only transaction or script."""

    def __init__(
        self,
        keyspace: Keyspace,
        commands: CommandTable,
        scripts: Scripts,
        config: ServerConfig,
        *,
        may_add: bool,
    ) -> None:
        """Without `may_add`, commands that add data are refused for lack of disk space."""
        self._keyspace = keyspace
        self._commands = commands
        self._users = scripts.users
        self._bytes_max = int(config.command_bytes_max)
        self._may_add = may_add
        #: The version of RESP of the client whose commands are running.
        self._protocol = RESP2
        self.scripts = ScriptRunner(scripts, commands, keyspace, may_add=may_add)
        now_ns = keyspace.timer_ns()
        self._full_ns = now_ns + FULL_ENTRY_NS
        keyspace.deadline_ns = now_ns + config.work_ms_max * 1_000_000
        keyspace.check_script_time = scripts.engine.check_time
        keyspace.string_bytes_max = config.bulk_bytes_max

    @property
    def is_full(self) -> bool:
        """True if the entry takes no more commands."""
        keyspace = self._keyspace
        return keyspace.rows.size_bytes >= FULL_ENTRY_BYTES or keyspace.timer_ns() > self._full_ns

    def run(self, sub_batch: SubBatch, eviction: Eviction) -> list[Reply]:
        """Run the first commands until the entry is full, at least one. Return the replies."""
        keyspace = self._keyspace
        commands = sub_batch.commands
        ownership = keyspace.ownership
        db, is_standalone, self._protocol, acl_version = split_context(
            sub_batch.context, is_sharded=ownership is not None
        )
        if (user := self._users.find(keyspace, acl_version)) is None:
            return [RIGHTS_CHANGED] * len(commands)
        if ownership and is_standalone and ownership.has_table and not ownership.is_first_shard:
            return [ONLY_FIRST_SHARD] * len(commands)  # the client's node had no table yet
        self.scripts.user = user
        self.scripts.is_standalone = keyspace.is_standalone = is_standalone
        if keyspace.db != db:
            keyspace.db = db
        sizes = keyspace.sizes
        limit_bytes = eviction.limit_bytes
        # In bulk, the size can't be checked after each command. No command adds twice its own memory.
        is_far_from_limit = (
            limit_bytes == NO_LIMIT or sizes.total_bytes + 2 * sum(map(memory_of, commands)) <= limit_bytes
        )
        replies = self._run_in_bulk(commands) if len(commands) > 1 and is_far_from_limit else []
        if replies:
            return replies
        rows = keyspace.rows
        known = self._commands.known
        timer_ns = keyspace.timer_ns
        scripts = self.scripts
        for args in commands:
            scripts.is_out_of_memory = sizes.total_bytes > limit_bytes and not eviction.make_room()
            savepoint = keyspace.begin_outermost()
            size_bytes = rows.size_bytes
            rows.size_bytes_max = size_bytes + self._bytes_max
            try:
                spec = known(args[0])
                if spec is None or not spec.args_min <= len(args) <= spec.args_max:
                    spec = self._commands.resolve(args)
                if spec.name == EXEC:
                    reply = self._run_transaction(decode_transaction(args[1]))
                else:
                    reply = self._run_call(spec, args)
            except CommandError as refused:  # the client's node runs a newer release
                reply = refused.reply
            except LimitExceeded as exceeded:
                keyspace.rollback(savepoint)
                rows.size_bytes = size_bytes
                scripts.forget()
                reply = error_at_limit(exceeded)
            replies.append(reply)
            if scripts.publications:
                scripts.confirm_publications()
            if keyspace.db != db:
                keyspace.db = db
            if rows.size_bytes >= FULL_ENTRY_BYTES or timer_ns() > self._full_ns:
                break
        rows.size_bytes_max = sys.maxsize
        if sizes.total_bytes > limit_bytes:
            eviction.make_room()
        return replies

    def read_transaction(self, transaction: Transaction) -> Reply:
        """Run a transaction of READ commands. Raises ReadsDueKey, LimitExceeded."""
        self.scripts.is_standalone = False  # only shards ask, and `Executor.read_refusal` has checked that
        return self._run_transaction(transaction)

    def _run_call(self, spec: CommandSpec, args: list[bytes]) -> Reply:
        """Run a command or script in the selected database, and count the memory of its reply."""
        keyspace = self._keyspace
        if keyspace.ownership is not None and (
            refusal := self._shard_refusal(keyspace.ownership, spec, args, keyspace.db)
        ):
            return refusal
        if not self._may_add and spec.adds_data:
            return NO_SPACE
        if keyspace.is_importing and is_refused_in_import(spec):
            return IMPORTING
        if spec.wrapped is not None:
            return self._run_once(spec, args)
        if self.scripts.is_out_of_memory and is_denied_oom(spec, args, keyspace):
            return OUT_OF_MEMORY
        if spec.route is WRITE:  # first, because it is the usual case
            reply = run_call(keyspace, spec, args)
        elif spec.route is SCRIPT:
            reply = self.scripts.run(spec, args)
        elif "publishes" in spec.traits:  # see `Router.queue_message`
            keyspace.rows.hold(memory_of(args))
            publication = Publication(args[1], args[2], spec.name == b"spublish", self.scripts.is_standalone)
            self.scripts.publications.append(publication)
            reply = UNCOUNTED
        else:
            reply = run_call(keyspace, spec, args)
        if reply is not OK and type(reply) is not int:
            keyspace.rows.hold(held_bytes_of(reply))
        return reply

    def _shard_refusal(
        self, ownership: Ownership, spec: CommandSpec, args: list[bytes], db: int
    ) -> Error | None:
        if spec.name in SHARED_CHANGES and not ownership.has_table:
            return NO_TABLE
        if spec.name in SHARED_CHANGES and not ownership.is_first_shard:
            return _NOT_FIRST_SHARD  # the client's node had no table yet
        return shard_refusal(ownership, spec, args, db=db, is_standalone=self.scripts.is_standalone)

    def _run_once(self, spec: CommandSpec, args: list[bytes]) -> Reply:
        """Run ONCE, whose handler may call back to run the wrapped command."""
        keyspace = self._keyspace
        db = keyspace.db

        def run(wrapped: CommandSpec, command: list[bytes]) -> tuple[Reply, bool]:
            published_count = len(self.scripts.publications)
            savepoint = keyspace.begin()
            try:
                reply = self._run_call(wrapped, command)
                has_written = any(not row_key.startswith(SCRIPTS_FIRST) for row_key in keyspace.rows.undo)
            finally:
                keyspace.end(savepoint)
            keyspace.db = db  # a script may have selected another one
            keyspace.is_writing = True
            return reply, has_written or len(self.scripts.publications) > published_count

        assert spec.wrapped is not None
        keyspace.is_writing = True
        try:
            reply: Any = spec.handler(Once(keyspace, spec.wrapped, self._protocol, run), args)
        except CommandError as refused:
            return refused.reply
        if type(reply) is Encoded:
            keyspace.rows.hold(len(reply.data))
        return reply  # type: ignore[no-any-return]  # it is no `Awaited`

    def _run_transaction(self, transaction: Transaction) -> Reply:
        """Raises CommandError, before anything has run, if this release lacks one of the commands."""
        keyspace = self._keyspace
        specs = [self._commands.resolve(call.args) for call in transaction.calls]
        if keyspace.ownership is not None:
            for spec, call in zip(specs, transaction.calls, strict=True):
                if error := self._shard_refusal(keyspace.ownership, spec, call.args, call.db):
                    return error
        if not self._may_add and any(spec.adds_data for spec in specs):
            return NO_SPACE
        if keyspace.is_importing and any(map(is_refused_in_import, specs)):
            return IMPORTING
        if self.scripts.is_out_of_memory and any(
            is_denied_oom(spec, call.args, keyspace)
            for spec, call in zip(specs, transaction.calls, strict=True)
        ):
            return _EXEC_OUT_OF_MEMORY if transaction.is_array else OUT_OF_MEMORY
        if (refusal := transaction.refusal(keyspace)) is not None:
            return refusal
        replies = []
        for spec, call in zip(specs, transaction.calls, strict=True):
            if keyspace.db != call.db:
                keyspace.db = call.db
            replies.append(self._run_call(spec, call.args))
            keyspace.check_time()
        return replies if transaction.is_array else replies[0]

    def _run_in_bulk(self, commands: list[list[bytes]]) -> list[Reply]:
        """Run the first of many calls of one command with its bulk handler. [] if that is not possible."""
        keyspace = self._keyspace
        first = commands[0]
        spec = self._commands.known(first[0])
        if spec is None or spec.bulk_handler is None or spec.route is not WRITE or first[0] != commands[1][0]:
            return []
        has_plain_args = 0 <= len(first) - spec.args_min <= spec.bulk_extra_args
        if keyspace.events or keyspace.is_importing or not self._may_add or not has_plain_args:
            return []
        try:
            names, *columns = zip(*commands, strict=True)
        except ValueError:
            return []
        if names.count(first[0]) != len(names):
            return []
        ownership = keyspace.ownership
        if ownership and keyspace.db != 0 and ownership.is_serving:
            ownership = None
        if ownership is not None and (self.scripts.is_standalone or not ownership.has_keys(columns[0])):
            return []
        rows = keyspace.rows
        size_bytes = keyspace.rows.size_bytes
        keyspace.is_writing = True
        savepoint = keyspace.begin_outermost()
        rows.size_bytes_max = size_bytes + self._bytes_max
        try:
            if replies := spec.bulk_handler(keyspace, *columns):
                if bytes in map(type, replies):
                    rows.hold(sum(map(held_bytes_of, replies)))
                return replies
        except (CommandError, LimitExceeded, StringTooLong, WrongType):
            pass  # one of them needs its own error
        except (MemoryError, RowStoreFailure):
            raise
        except Exception:  # a bug; the commands run one by one, and those that fail get an error
            log.exception("the bulk handler of %r failed", spec.name)
        finally:
            rows.size_bytes_max = sys.maxsize
        keyspace.rollback(savepoint)
        rows.size_bytes = size_bytes
        return []


def error_at_limit(exceeded: LimitExceeded) -> Error:
    """Return the reply to a command that was undone at this limit."""
    return TOO_LARGE if isinstance(exceeded, TooLarge) else TOO_SLOW
