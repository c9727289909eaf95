"""Runs a request that takes several reads, writes or waits, such as BLPOP, or EXEC after WATCH.

A task is a generator that returns the reply, or raises CommandError:

    def pop_if_there(task: Task) -> Work:
        if (yield from task.read(lambda keyspace: List.available(keyspace, b"jobs"))):
            return (yield from task.write([b"lpop", b"jobs"]))

It starts when all earlier requests of its client are answered, and holds the later ones. If the connection is
closed, so is the generator.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Any, Final

from raftkv.engine.group.batch import memory_of
from raftkv.engine.group.proposals import NoSpace
from raftkv.raft.types import ProposalDropped
from raftkv.server.acl.users import RIGHTS_CHANGED
from raftkv.server.clients import errors
from raftkv.server.clients.access import check_rights
from raftkv.server.clients.context import ServerContext
from raftkv.server.clients.request_queue import RequestQueue
from raftkv.server.clients.requests import size_of
from raftkv.server.clients.waiting import NODE
from raftkv.server.command_table import CommandSpec
from raftkv.server.executor.waiting_read import WaitingRead
from raftkv.server.keyspace.keyspace import Keyspace
from raftkv.server.keyspace.slots import slot_of
from raftkv.server.resp.replies import NO_SPACE, CommandError, Encoded, Error, Reply
from raftkv.server.session.session import Session

#: Each `yield` waits for a call of `Task.resume`, and gets its argument.
Work = Generator[None, Any, Any]

#: The command of a `look`. It has no keys, so every node confirms it.
_LOOK: Final = (CommandSpec(name=b"look", arity=1, flags=frozenset({"readonly"}), handler=lambda *_: None),)


class Task:
    """Runs the tasks of one client, one at a time, and is their `ReplySink`."""

    def __init__(
        self,
        context: ServerContext,
        session: Session,
        queue: RequestQueue,
        answer: Callable[[Reply], None],
    ) -> None:
        self.context = context
        self.session = session
        self.request_queue = queue
        self._answer = answer
        #: True while the task waits for the reply to a write.
        self.is_writing = False
        self._work: Work | None = None
        #: The requests of the running task, and the ACL version of the rights that allowed them.
        self.requests: Sequence[tuple[CommandSpec, list[bytes]]] = ()
        self._acl_version = 0

    def start(self, work: Work, requests: Sequence[tuple[CommandSpec, list[bytes]]]) -> None:
        self.requests = requests
        self._acl_version = self.session.user.acl_version
        self._work = work
        self.request_queue.is_confirmed = False
        if not self._advance(work, None):
            self.request_queue.blocked_reason = NODE

    def resume(self, value: Reply = None) -> None:
        if self._work is not None and not self.session.is_lost and self._advance(self._work, value):
            self.request_queue.resume()

    def _advance(self, work: Work, value: Reply) -> bool:
        """Run up to the next wait. Return True if the task has ended."""
        try:
            work.send(value)
            return False
        except StopIteration as end:
            self._answer(end.value)
        except CommandError as refused:
            self._answer(refused.reply)
        self._work = None
        self.requests = ()
        self.request_queue.is_popping = False
        return True

    def end(self) -> None:
        """Cancel the task, because the connection is closed."""
        if self._work is not None:
            self._work.close()
        self._work = None
        self.requests = ()
        self._answer = lambda _reply: None

    def _check_rights(self) -> None:
        """Raise CommandError if the user has lost a right that the task needs."""
        if self._acl_version != self.session.user.acl_version:
            for position, (spec, args) in enumerate(self.requests):
                if position and self.context.is_overdue():  # a long transaction must not stall the node
                    raise CommandError(RIGHTS_CHANGED)
                check_rights(self.session, spec, args)
                if refusal := self.session.user.sort_refusal(spec, args):
                    raise CommandError(refusal)

    # -- what a task can do -----------------------------------------------------------------

    def redirect(self, key: bytes, *, is_write: bool) -> None:
        """Raise CommandError with MOVED if the client has to send its request to the leader."""
        if self.session.is_readonly and not is_write:
            return
        if moved := self.context.redirect(self.session, slot_of(key)):
            raise CommandError(moved)

    def read(self, read: Callable[[Keyspace], Reply]) -> Work:
        """Return the result of `read` on a state that includes all that is committed by now.

        Raises CommandError if the result is an error.
        """
        if self.request_queue.has_waited(self.context.config.leader_wait_ms):
            raise CommandError(errors.NOT_CONFIRMED)
        self.context.group.submit_read(WaitingRead(self, 0, _LOOK, [[]], look=read), False)
        if type(result := (yield)) is Error:
            raise CommandError(result)
        self._check_rights()
        return result

    def write(self, command: list[bytes]) -> Work:
        """Wait for a leader if necessary, then `submit` a write."""
        yield from self.wait_for_leader()
        return (yield from self.submit(command))

    def wait_for_leader(self) -> Work:
        context = self.context
        queue = self.request_queue
        while not (context.takes_writes(forwards=True) or queue.has_waited(context.config.leader_wait_ms)):
            queue.begin_wait(NODE)
            yield from self.wait_for_tick()

    def submit(self, command: list[bytes], *, wait_ms_min: int = 0) -> Work:
        """Propose or forward a write, and return its reply.

        The outcome is awaited for `request_timeout_ms`, or for `wait_ms_min` if that is longer.
        """
        context = self.context
        size_bytes = size_of([command])
        if memory_of(command) > context.config.command_bytes_max:
            return errors.TOO_LARGE
        while self.request_queue.must_wait_for_queue():
            self.request_queue.begin_wait(NODE)
            yield from self.wait_for_tick()
            if self.request_queue.is_popping and self.session.has_ended:  # the element would be lost
                return errors.NOT_TAKEN
        self._check_rights()
        if not context.takes_writes(forwards=True):
            return context.refusal()
        try:
            batch = context.group.proposals.submit(self, 0, self.session.context, [command], size_bytes)
        except NoSpace:
            return NO_SPACE
        except ProposalDropped:
            return context.refusal()
        batch.extend_deadline(context.group.deadline_clock.now_ns + wait_ms_min * 1_000_000)
        self.request_queue.waiting_since_ns = None
        self.is_writing = True
        reply = yield
        self.is_writing = False
        return reply

    def wait_for_tick(self) -> Work:
        self.context.watch(self.session.client_id, lambda: True, self.resume)
        yield

    # -- ReplySink --------------------------------------------------------------------------

    def resolve(self, _first_slot: int, replies: Sequence[Reply]) -> None:
        if self.is_writing:
            self.session.last_write_index = self.context.group.core.last_applied
        if replies:  # a look that has to be repeated has none
            self.resume(replies[0])

    def reject(self, _first_slot: int, _commands: list[list[bytes]]) -> None:
        self.resume(self.context.refusal())

    def time_out(self, _first_slot: int, _commands: list[list[bytes]]) -> None:
        self.resume(errors.UNKNOWN)

    def resolve_encoded(self, _read: WaitingRead, data: bytes) -> bool:
        self.resume(Encoded(data))
        return True

    def end_read(self, _read: WaitingRead, _run_count: int) -> None:
        if self.session.tracker:
            self.session.tracker.on_read()
        self.request_queue.waiting_since_ns = None

    def reject_read(self, read: WaitingRead) -> None:
        self.request_queue.stop_waiting()
        self.resume(errors.EXPIRY_UNSETTLED if read.due_ms else errors.NOT_CONFIRMED)
