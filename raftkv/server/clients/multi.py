"""Runs the commands that are more than one read or write: transactions, scripts and blocking pops.

The client's node queues the commands behind MULTI, and EXEC submits them as one write. Scripts and most
transactions are pipelined like other writes. All that needs several steps runs as a `Task`.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

from raftkv.engine.group.batch import ARG_MEMORY_BYTES
from raftkv.server.clients.access import (
    LOGINS,
    as_queued,
    check_queued,
    late_refusal,
)
from raftkv.server.clients.blocking import NO_ROOM, pop_or_wait, read_or_wait
from raftkv.server.clients.lookup import Lookup
from raftkv.server.clients.reply_queue import ReplyQueue
from raftkv.server.clients.requests import cluster_refusal, size_of
from raftkv.server.clients.router import Router
from raftkv.server.clients.tasks import Task, Work
from raftkv.server.clients.waiting import ORDER
from raftkv.server.command_table import (
    LOCAL,
    READ,
    SCRIPT,
    USER_CHANGES,
    Awaited,
    CommandSpec,
    LateReply,
    Sliced,
    keys_of,
)
from raftkv.server.commands.admin.config import replicated_change
from raftkv.server.commands.data.keys import read_database
from raftkv.server.commands.data.stream_groups import parse_stream_read
from raftkv.server.executor.transactions import MAY_HAVE_CHANGED, Call, Transaction
from raftkv.server.keyspace.keyspace import Keyspace
from raftkv.server.keyspace.slots import slot_of
from raftkv.server.keyspace.watch import Watch
from raftkv.server.resp.replies import (
    CROSS_SLOT,
    NULL_ARRAY,
    OK,
    CommandError,
    Encoded,
    Error,
    Reply,
    encode,
    held_bytes_of,
)
from raftkv.server.session.session import Queued

#: Submissions of one transaction. After the last, EXEC answers null, as if its watch were broken.
_ATTEMPTS_MAX: Final = 8

_NOT_QUEUED: Final = frozenset({b"multi", b"exec", b"discard", b"watch", b"quit", b"reset"})
_QUEUED: Final = Encoded(b"+QUEUED\r\n")
_ABORTED: Final = Error("EXECABORT Transaction discarded because of previous errors.")
_TOO_LONG: Final = Error("ERR the transaction is larger than command-bytes-max; send it in parts")


class Compounds:
    """The compound commands of one client. Methods return how many requests they have started."""

    def __init__(self, task: Task, lookup: Lookup, replies: ReplyQueue, router: Router) -> None:
        self._task = task
        self._lookup = lookup
        self._replies = replies
        self._router = router
        self._context, self._session, self._group = task.context, task.session, task.context.group

    def run(self, spec: CommandSpec, requests: list[list[bytes]]) -> int:
        """Start the first request, whose command `is_compound`, and maybe more of the same command."""
        args = requests[0]
        queued = self._session.queued
        if spec.route is SCRIPT:
            if spec.may_write and not spec.keys.has_none:
                return self._submit_scripts(spec, requests)
            return self._start(spec, args, self._run_script(spec, args))
        if spec.keys.streams_from:
            return self._read_streams(spec, args)
        if spec.read_form:
            return self._read_or_store(spec, spec.read_form, args)
        if spec.route is not LOCAL:
            return self._start(spec, args, pop_or_wait(self._task, args))
        if spec.name in USER_CHANGES:
            return self._start(spec, args, self._change_users(spec, args))
        if spec.name == b"watch" and queued is None:
            return self._start(spec, args, self._watch(args[1:]))
        if spec.name == b"config|set":
            return self._start(spec, args, self._run_local(spec, args))
        if spec.name == b"exec" and queued is not None:
            return self._exec(spec, queued)
        # MULTI, or an error. Unlike other LOCAL commands it does not wait, so transactions can be pipelined.
        self._replies.answers.append(self._context.run_local(spec, self._session, args))  # type: ignore[arg-type]  # a plain reply
        self._lookup.update()
        return 1

    def _start(self, spec: CommandSpec, args: list[bytes], work: Work) -> int:
        if self._replies.pending:
            self._task.request_queue.blocked_reason = ORDER
            return 0
        if spec.name not in (*USER_CHANGES, b"config|set"):  # `run_local` counts those
            self._context.calls[spec.name] += 1
        self._replies.encode_answers()  # HELLO in a transaction changes the protocol of later replies
        queued = self._session.queued
        self._task.start(work, queued.requests if queued else [(spec, args)])
        return 1

    def _change_users(self, spec: CommandSpec, args: list[bytes]) -> Work:
        """Run ACL SETUSER or DELUSER. Followers forward them, because cluster clients ask all nodes."""
        command = self._context.run_local(spec, self._session, args)
        return (yield from self._task.write(command)) if type(command) is list else command

    def _run_local(self, spec: CommandSpec, args: list[bytes]) -> Work:
        """Run a LOCAL command. CONFIG SET first sends its replicated part through the log."""
        if spec.name == b"config|set" and (change := replicated_change(self._session, args)):
            reply = yield from self._task.write(change)
            if isinstance(reply, Error):
                return reply
        if spec.name in LOGINS:
            self._context.unconfirmed_logins.add(self._session)
        return self._context.run_local(spec, self._session, args)

    def _read_streams(self, spec: CommandSpec, args: list[bytes]) -> int:
        """Start XREAD or XREADGROUP. Those that may block run as tasks."""
        try:
            read = parse_stream_read(args)
        except CommandError as refused:
            self._context.calls[spec.name] += 1
            self._context.counts.failed[spec.name] += 1
            self._replies.answers.append(refused.reply)
            return 1
        if read.timeout_ms is not None:
            return self._start(spec, args, read_or_wait(self._task, spec, args, read))
        if spec.route is READ:
            return self._router.read((spec,), [args])
        return self._router.write((spec,), [args], size_of([args]))

    def _read_or_store(self, spec: CommandSpec, read_form: CommandSpec, args: list[bytes]) -> int:
        """Start a command such as SORT, which is a read unless it has the option STORE."""
        may_read_here = self._session.is_standalone or self._group.is_leader  # else it is redirected
        if len(keys_of(spec, args)) == 1 and may_read_here:  # STORE would add a second key
            if self._replies.pending:  # in the queue of writes it would count as one
                self._task.request_queue.blocked_reason = ORDER
                return 0
            return self._router.read((read_form,), [args])
        return self._router.write((spec,), [args], size_of([args]))

    # -- scripts ----------------------------------------------------------------------------

    def _submit_scripts(self, spec: CommandSpec, requests: list[list[bytes]]) -> int:
        name = requests[0][0]
        args_count = len(requests[0])
        commands = []
        for args in requests:
            if args[0] != name or len(args) != args_count:
                break
            has_one_key = args[2] == b"1" if spec.keys.count_at else spec.has_one_key
            if not has_one_key and not self._session.is_standalone and cluster_refusal(spec, args):
                break
            commands.append(args)
        if len(commands) > 1 and self._session.user.is_restricted:
            del commands[self._session.user.count_allowed([spec] * len(commands), requests) or 1 :]
        return self._router.write((spec,), commands, size_of(commands))

    def _run_script(self, spec: CommandSpec, args: list[bytes]) -> Work:
        """Run a read-only script, SCRIPT or FUNCTION. Followers forward what clients send to all nodes."""
        if keys := keys_of(spec, args):
            self._task.redirect(keys[0], is_write=False)
        if not spec.may_write:
            executor = self._context.executor
            if found := (
                yield from self._task.read(lambda _: executor.read_script(self._session, spec, args))
            ):
                executor.counts.failed[spec.name] += type(found[0]) is Error
                return found[0]
        return (yield from self._task.write(args))

    # -- transactions -----------------------------------------------------------------------

    def _watch(self, keys: list[bytes]) -> Work:
        self._task.redirect(keys[0], is_write=False)
        watch = self._session.watch = self._session.watch or Watch(self._context.executor.listeners)

        def add_all(keyspace: Keyspace) -> Reply:
            if not self._context.executor.listeners.has_room(keys, watch.size_bytes):
                return NO_ROOM
            for key in keys:
                watch.add(keyspace, key)
            return OK

        try:
            yield from self._task.read(add_all)
        except CommandError:
            watch.end()  # an EXEC that the client has sent already must not run without protection
            raise
        return OK

    def maybe_queue(self, queued: Queued, args: list[bytes]) -> bool:
        """Check, queue and answer a request behind MULTI. Return False if it has to run at once instead."""
        try:
            spec = self._lookup.resolve(args)
            if spec.name in _NOT_QUEUED:
                return False
            if "no_multi" in spec.flags:
                raise CommandError(Error("ERR Command not allowed inside a transaction"))
            if not self._session.is_standalone and spec.route is not LOCAL:
                self._check_slot(queued, spec, args)
            if spec.name in USER_CHANGES:
                spec, args = as_queued(spec, self._context.run_local(spec, self._session, args))
            if not queued.is_broken:
                queued.add(spec, args)
            if (
                queued.size_bytes + ARG_MEMORY_BYTES * queued.args_count
                > self._context.config.command_bytes_max
            ):
                raise CommandError(_TOO_LONG)
            reply: Reply = _QUEUED
        except CommandError as refused:
            self._context.count_rejected(args)
            self._session.queued = Queued(is_broken=True)
            reply = refused.reply
            if args[0].lower() == b"exec":  # it has arguments, or is denied
                self._end_transaction()
                reason = refused.reply.text.removeprefix("ERR ")
                reply = Error(f"EXECABORT Transaction discarded because of: {reason}")
        self._replies.answers.append(reply)
        return True

    def _check_slot(self, queued: Queued, spec: CommandSpec, args: list[bytes]) -> None:
        if refusal := cluster_refusal(spec, args):
            raise CommandError(self._context.with_standalone_hint(self._session, refusal))
        if keys := keys_of(spec, args):
            self._task.redirect(keys[0], is_write=spec.may_write)
            queued.key = keys[0]
            queued.slots.add(slot_of(keys[0]))

    def _end_transaction(self) -> None:
        self._session.end_transaction()
        self._lookup.update()

    def _exec(self, spec: CommandSpec, queued: Queued) -> int:
        if self._needs_check(queued):
            return self._start(spec, [spec.name], self._check_and_exec(queued))
        routes = {each.route for each, _ in queued.requests}
        # Later requests must wait for a change of users, because it may concern this client.
        is_task = LOCAL in routes or any(each.name in USER_CHANGES for each, _ in queued.requests)
        if self._session.watch or is_task or not queued.may_write or len(queued.slots) > 1:
            return self._start(spec, [spec.name], self._exec_in_steps(queued))
        command = self._transaction_of(queued).command(queued.key)
        if not self._router.write((spec,), [command], size_of([command])):
            return 0
        self._count_calls(queued)
        self._end_transaction()
        return 1

    def _needs_check(self, queued: Queued) -> bool:
        """True if a queued command may be forbidden; see `late_refusal`."""
        user = self._session.user
        return user.is_restricted and (
            user.acl_version != queued.acl_version
            or any(spec.keys.has_patterns for spec, _ in queued.requests)
        )

    def _check_and_exec(self, queued: Queued) -> Work:
        for position in range(len(queued.requests)):
            while self._context.is_overdue():
                self._context.defer(self._session.client_id, self._task.resume)
                yield
            check_queued(self._session, queued, position)
        return (yield from self._exec_in_steps(queued))

    def _exec_in_steps(self, queued: Queued) -> Work:
        task = self._task
        watch = self._session.watch
        try:
            if queued.is_broken:
                return _ABORTED
            if len(queued.slots) > 1:
                return self._context.with_standalone_hint(self._session, CROSS_SLOT)
            if queued.slots:
                task.redirect(queued.key, is_write=queued.may_write)
            transaction = self._transaction_of(queued)
            only_reads = all(spec.route in (READ, LOCAL) for spec, _ in queued.requests)

            def look(_keyspace: Keyspace) -> Reply:
                if watch and watch.is_broken:
                    return NULL_ARRAY
                return self._context.executor.read_transaction(transaction) if only_reads else None

            replies: Reply = None if transaction.calls else []
            if watch or (only_reads and transaction.calls):
                replies = yield from task.read(look)
            if replies is None:
                replies = yield from self._submit(queued, transaction, watch)
            elif type(replies) is list:
                self._count_failures(queued, replies)
        finally:
            self._session.end_transaction()
        # The session no longer counts the queued requests, but this task still holds them.
        task.request_queue.parsed_memory_bytes += queued.size_bytes + ARG_MEMORY_BYTES * queued.args_count
        if type(replies) is not list:
            return replies
        self._count_calls(queued)
        try:
            with self._context.pubsub.holding(self._session.client_id):
                return (yield from self._add_local_replies(queued, replies))
        finally:
            self._replies.unfinished_bytes = 0

    def _submit(self, queued: Queued, transaction: Transaction, watch: Watch | None) -> Work:
        """Submit a transaction, and again while the leader can't tell if a watched key has changed."""
        task = self._task
        for _ in range(_ATTEMPTS_MAX):
            yield from task.wait_for_leader()
            if queued.key and queued.may_write:
                task.redirect(queued.key, is_write=True)
            if watch and watch.is_broken:
                break
            if watch:
                transaction.unchanged_until_version = self._context.executor.keyspace.version
            reply = yield from task.submit(transaction.command(queued.key))
            if reply is not MAY_HAVE_CHANGED:
                return reply
        return NULL_ARRAY

    def _count_failures(self, queued: Queued, replies: list[Reply]) -> None:
        specs = [spec for spec, _ in queued.requests if spec.route is not LOCAL]
        for spec, reply in zip(specs, replies, strict=True):
            if type(reply) is Error:
                self._context.counts.failed[spec.name] += 1

    def _transaction_of(self, queued: Queued) -> Transaction:
        """Return the commands that use data, each with the database that SELECT has chosen for it."""
        session = self._session
        db = self._session.db
        calls = []
        for spec, args in queued.requests:
            if spec.route is not LOCAL:
                calls.append(Call(db, args))
            elif spec.name == b"select":
                with suppress(CommandError):  # the client gets the error when SELECT itself runs
                    db = read_database(args[1], is_standalone=session.is_standalone)
        guards = tuple(session.watch.guards.values()) if session.watch else ()
        return Transaction(calls, True, guards)

    def _count_calls(self, queued: Queued) -> None:
        for spec, _ in queued.requests:
            if spec.route is not LOCAL and spec.name not in USER_CHANGES:
                self._context.calls[spec.name] += 1

    def _add_local_replies(self, queued: Queued, data_replies: list[Reply]) -> Work:
        """Run the LOCAL commands of a transaction whose other commands are done. Return all replies."""
        context = self._context
        session = self._session
        task = self._task
        protocol = session.protocol
        left = iter(data_replies)
        if len(data_replies) < len(queued.requests):  # they stay in memory while the task waits
            self._replies.unfinished_bytes = held_bytes_of(data_replies)
            context.allocated_bytes += self._replies.unfinished_bytes
        replies: list[Reply] = [None] * len(queued.requests)
        late_count = 0
        is_waiting = False
        push_buffer = context.pubsub.push_buffers[session.client_id]

        def put(position: int, reply: Reply) -> None:
            data = encode(reply, session.protocol)
            replies[position] = Encoded(data)
            self._replies.unfinished_bytes += len(data)
            context.allocated_bytes += len(data)

        def put_late(position: int, reply: Reply) -> None:
            nonlocal late_count
            put(position, reply)
            late_count -= 1
            if is_waiting and not late_count:
                self._group.when_stored(task.resume)  # `PubSub` must not be called back from here

        for position, (spec, args) in enumerate(queued.requests):
            if spec.route is not LOCAL:
                replies[position] = next(left)
                continue
            is_publish = spec.name in (b"publish", b"spublish")
            while context.is_overdue() or (is_publish and not context.pubsub.maybe_admit(push_buffer)):
                context.defer(session.client_id, task.resume)
                yield
            task.requests = [(spec, args)]  # the earlier commands are done, whatever the rights are now
            # The transaction itself may have changed the user or its rights.
            outcome = late_refusal(session, queued, spec, args) or (yield from self._run_local(spec, args))
            if isinstance(outcome, Error) and outcome.is_outage and session.hides_outages:
                raise CommandError(outcome)
            if spec.name == b"client|tracking" and data_replies and session.tracker:
                context.tracked.open(session.tracker, None)  # the reads have run under the old options
            if isinstance(outcome, LateReply):
                outcome.on_reply = partial(put_late, position)
                late_count += 1
            elif isinstance(outcome, Sliced):
                context.callbacks.run_sliced(outcome, task, 0)
                put(position, (yield))
            else:
                put(position, outcome.at_last() if isinstance(outcome, Awaited) else outcome)
        if is_waiting := late_count > 0:
            yield
        return Encoded(encode(replies, protocol))
