"""Runs one client's requests in order and produces their replies: bytes in, bytes out, no socket.

Requests are taken in runs: consecutive reads, or consecutive writes with one key each. Every other
request is a run of its own. What happens to the next run depends on the replies that are still pending:

    next run           no reply is pending                  replies are pending
    ---------------    ---------------------------------    ---------------------------------------------
    a write            is queued for the leader             is queued for the leader
    a read             runs when the state may be read,     is queued too if more requests follow, up to
                       mostly at the end of this turn       64 times; else it waits for all replies
    a local command    runs at once                         waits for all replies
    a compound one     see `compound`: MULTI and what follows, WATCH, scripts and blocking pops
    an invalid one     is answered with an error            is answered with an error

A run that has to wait holds all later requests in the `RequestQueue`. So does a read that is not queued, until it is
answered. The `Router` passes reads and writes to the group.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import cycle
from typing import Final

from raftkv.engine.group.batch import memory_of
from raftkv.server.clients.access import LOGINS, USER_READS, check_rights, is_too_early
from raftkv.server.clients.context import ServerContext
from raftkv.server.clients.lookup import Lookup
from raftkv.server.clients.multi import Compounds
from raftkv.server.clients.pubsub import PushBuffer
from raftkv.server.clients.push import advance_caching, cached_keys, show_requests
from raftkv.server.clients.reply_queue import ReplyQueue
from raftkv.server.clients.request_queue import PARSE_BYTES_MAX, RequestQueue
from raftkv.server.clients.requests import (
    FEW_ARGS_MAX,
    cluster_refusal,
    size_of,
)
from raftkv.server.clients.router import Router
from raftkv.server.clients.tasks import Task, Work
from raftkv.server.clients.waiting import BLOCKED, NODE, ORDER
from raftkv.server.command_table import (
    LOCAL,
    READ,
    USER_CHANGES,
    WAITS,
    WRITE,
    Awaited,
    CommandSpec,
    LateReply,
    Sliced,
)
from raftkv.server.commands.admin.sentinel import NEED_MASTER
from raftkv.server.executor.waiting_read import Specs
from raftkv.server.resp.replies import CommandError, Encoded, Error, Reply
from raftkv.server.session.auth import log_out
from raftkv.server.session.session import Session

#: Requests that run before their replies are sent. This bounds the memory for the replies of a long pipeline.
_SLICE_COUNT: Final = 64
#: A piece ends after this time, so that `_run_backlog` can check whether the tick is overdue.
_SLICE_NS: Final = 10_000_000

#: After publishing this much, a client waits for its replies. Otherwise the queues would drop messages.
_PUBLISHED_BYTES_MAX: Final = 1 << 20

#: Chunks up to this size are parsed even if the tick is overdue, and their memory is only estimated.
_SHORT_CHUNK_BYTES: Final = 4 << 10
#: Upper bounds of the memory that a byte takes after parsing, in RESP and in inline requests.
_MEMORY_PER_BYTE: Final = 12
_MEMORY_PER_INLINE_BYTE: Final = 57


class Client:
    """The requests and replies of one client."""

    def __init__(
        self, context: ServerContext, session: Session, write: Callable[[bytes | None], None]
    ) -> None:
        """`write` gets encoded replies, or None if something else changed: see `Connection.write`."""
        self._context = context
        self._session = session
        self._pause = context.pause
        self._lookup = Lookup(session, context.table)
        self.request_queue = RequestQueue(
            context, session.client_id, self.resume, is_locked=self._lookup.is_locked
        )
        self.replies = ReplyQueue(session, context.count_error)
        self._router = Router(context, session, self.request_queue, self.replies, write)
        self._task = Task(context, session, self.request_queue, self._end_task)
        self._compounds = Compounds(self._task, self._lookup, self.replies, self._router)
        context.pubsub.push_buffers[session.client_id] = PushBuffer(
            session, self.replies, self._router.resolve, write
        )
        self._is_running = False
        #: Set while an HTTP request logs in. CLIENT PAUSE must not keep it from metrics and status.
        self.ignores_pause = False
        #: MONITOR has shown the requests before this slot.
        self._shown_end = 0
        self._published_bytes = 0

    # -- events of the connection -----------------------------------------------------------

    def confirm_login(self) -> None:
        """Hold a new client until this follower knows whether it may log in without a password.

        A node that can't catch up now does not hold the client. It puts the login in doubt instead.
        """
        may_be_revoked = self._session.is_authenticated and self._context.node.users.by_name
        if not self._can_catch_up():
            self._context.unconfirmed_logins.add(self._session)
        elif may_be_revoked or self._session.certified_name:
            self._task.start(self._log_in_caught_up(), ())

    def _log_in_caught_up(self) -> Work:
        yield from self._catch_up()
        log_out(self._session)
        self.adopt_user()
        return Encoded(b"")  # there is no request to answer

    def receive(self, data: bytes) -> bool:
        """Parse a chunk and run its requests. Return True if that was quick; see `_run_piece`."""
        if self._session.is_closing:
            return False
        queue = self.request_queue
        size_bytes = len(data)
        if queue.blocked_reason is not None or (
            size_bytes > _SHORT_CHUNK_BYTES and (size_bytes > PARSE_BYTES_MAX or self._context.is_overdue())
        ):
            queue.postpone(data)
            if queue.blocked_reason is None:
                self._run_backlog()
            return False
        parser = queue.parser
        queue.is_confirmed = False
        bound_bytes = size_bytes  # whole requests in RESP are never longer in a log entry
        if parser.is_between and size_bytes <= _SHORT_CHUNK_BYTES:
            requests = parser.read(data)
            queue.parsed_memory_bytes = _MEMORY_PER_BYTE * size_bytes
            if parser.has_read_inline:
                bound_bytes = 0
                queue.parsed_memory_bytes = _MEMORY_PER_INLINE_BYTE * size_bytes
                self._context.allocated_bytes += queue.parsed_memory_bytes
        else:
            was_between = parser.is_between
            requests = queue.parse(data)
            if parser.has_read_inline or not was_between:
                bound_bytes = 0
        was_quick = self._run_piece(requests, bound_bytes) if requests else False
        if queue.blocked_reason is None and (queue.backlog or queue.parser.error is not None):
            self._run_backlog()
            return False
        return was_quick

    def set_output_full(self, is_full: bool) -> None:
        """Start no more requests while the client does not take its replies."""
        self._session.is_output_full = is_full
        self.request_queue.is_confirmed = False
        if is_full:
            self.request_queue.forget_parsed()
            self.request_queue.blocked_reason = self.request_queue.blocked_reason or ORDER
        elif self.request_queue.blocked_reason is ORDER and not self.replies.pending:
            self.resume()

    def end_input(self) -> None:
        """Note that the client sends nothing more, and unblock it if a command such as WAIT blocks."""
        self._session.has_ended = True
        self._context.awaited.unblock(self._session.client_id)

    def end(self) -> None:
        """Drop all pending requests, because the connection is closed."""
        self._session.is_lost = self._session.is_closing = True
        if (queued := self._session.queued) and queued.args_count > FEW_ARGS_MAX:
            # Freeing hundreds of long transactions at once would stall the node.
            # Use the negative id, because `ServerContext.forget` drops the client's own.
            self._context.defer(-self._session.client_id, queued.requests.clear)
        # Break reference cycles: old ones are never collected, see `_GC_THRESHOLDS` in `node.run`.
        self._task.end()
        self._session.end_transaction()
        self._session.end_tracking()
        self.request_queue.end()
        self.replies.end()
        self._lookup.end()
        self._router.send = lambda _data: None

    def adopt_user(self) -> None:
        """Act on a login, a logout, or a change of the user."""
        self._lookup.update()
        if self._lookup.has_lock_changed:
            self._lookup.has_lock_changed = False
            self.request_queue.change_parser(is_locked=self._lookup.is_locked)

    def end_loading(self) -> None:
        """Serve a client that has connected while the node was unavailable."""
        self._session.is_loading = False
        self._lookup.update()

    @property
    def got_loading(self) -> bool:
        """True if a request was answered with -LOADING."""
        return self._lookup.has_refused_data

    @property
    def is_changing_users(self) -> bool:
        """True if the client only waits for the reply to a submitted ACL SETUSER or DELUSER."""
        is_change = any(spec.name in USER_CHANGES for spec, _ in self._task.requests)
        return is_change and self._task.is_writing

    @property
    def is_idle(self) -> bool:
        """True if nothing is left to run or to answer."""
        queue = self.request_queue
        is_to_run = self._is_running or queue.backlog or queue.unparsed or queue.parser.error
        return (
            queue.blocked_reason is None
            and not self.replies.pending
            and (self._session.is_closing or not is_to_run)
        )

    # -- the loop ---------------------------------------------------------------------------

    def resume(self) -> None:
        """End the hold and run the backlog."""
        if self._session.tracker and not self.replies.pending:
            self._context.tracked.close(self._session.tracker)
        self.request_queue.blocked_reason = ORDER if self._session.is_output_full else None
        self._run_backlog()
        self._send()

    def _run_backlog(self) -> None:
        """Run the backlog up to the first request that has to wait. Yield to the tick if it is overdue."""
        queue = self.request_queue
        backlog = self.request_queue.backlog
        self._is_running = True
        # Behind a read, the group's time slice applies. One piece of short requests may then run in any case.
        is_exempt = queue.is_confirmed and bool(backlog) and len(backlog[0]) <= FEW_ARGS_MAX
        while queue.blocked_reason is None and not self._session.is_closing:
            if not (backlog or queue.unparsed):
                queue.waiting_since_ns = None
                if queue.parser.error is not None:
                    self.replies.answers.append(Error(str(queue.parser.error)))  # redis setProtocolError
                    self._session.is_closing = True
                    self._send()
                break
            if self._context.is_overdue() and not is_exempt:
                queue.forget_parsed()
                self._defer()
            elif backlog:
                self._run_piece([backlog.popleft() for _ in range(min(len(backlog), _SLICE_COUNT))], 0)
            else:
                queue.parse_next()
            is_exempt = False
        self._is_running = False

    def _run_piece(self, requests: list[list[bytes]], size_bytes: int) -> bool:
        """Start up to `_SLICE_COUNT` requests, and put the others back into the backlog.

        `size_bytes` is an upper bound of their size, or 0 if it is not known. Return True if that was
        quick: the requests were only queued.
        """
        if len(requests) > _SLICE_COUNT:
            self.request_queue.backlog.extend(requests[_SLICE_COUNT:])
            del requests[_SLICE_COUNT:]
        session = self._session
        spec = self._lookup.common(requests, self._lookup.known)
        was_quick = False
        if (
            spec is None
            or spec.is_compound
            or spec.route is LOCAL
            or len(requests[0]) > FEW_ARGS_MAX
            or self._pause.end_ns
            or session.tracker
            or self._context.monitoring
        ):
            self._start_runs(requests, spec, size_bytes)
            if self._lookup.has_lock_changed:
                self.adopt_user()
        else:  # a shortcut for the usual piece, which is one run of reads or writes
            session.last_command = spec.name
            if spec.route is READ:
                count = self._router.read((spec,), requests)
            else:
                count = self._router.write((spec,), requests, size_bytes or size_of(requests))
            was_quick = True
            if count < len(requests):
                self.request_queue.put_back(requests[count:])
        if self.replies.answers or (self.replies.ready and self.request_queue.blocked_reason is not None):
            self._send()
        return was_quick

    def _start_runs(self, requests: list[list[bytes]], spec: CommandSpec | None, size_bytes: int) -> None:
        """Start runs until one has to wait or `_SLICE_NS` has passed. Put the rest back into the backlog.

        `spec` is the command that all requests share, or None. The shortcut in `_run_piece` must exclude each
        special case of this method.
        """
        queue = self.request_queue
        if spec is None and self._session.user.may_compile:
            if self._must_yield():
                queue.put_back(requests)
                self._defer()
                return
            self._session.user.compile_patterns()
        total_count = len(requests)  # the first run always starts, so a single request needs no clock
        began_ns = self._context.clock.now_ns() if total_count > 1 else 0
        while requests:
            if len(requests) < total_count and self._context.clock.now_ns() - began_ns > _SLICE_NS:
                queue.put_back(requests)
                break
            if spec is not None:
                specs: Specs = (spec,)
                run = requests
            elif self._session.queued and self._compounds.maybe_queue(self._session.queued, requests[0]):
                if len(requests.pop(0)) > FEW_ARGS_MAX:
                    queue.put_back(requests)
                    break
                continue
            else:
                try:
                    specs = self._next_run(requests)
                except CommandError as refused:
                    self.replies.answers.append(refused.reply)
                    self._context.count_rejected(requests.pop(0))
                    continue
                spec = specs[-1]
                run = requests[: len(specs)]
                size_bytes = 0
                if all(other is spec for other in specs):
                    specs = (spec,)
            if self._pause.end_ns:  # it may hold some requests of a run, so start them one by one
                spec = specs[0]
                specs = (spec,)
                run = run[:1]
                if not self._is_unpaused(spec, run[0]):
                    queue.wait(BLOCKED, partial(self._is_unpaused, spec, run[0]))
                    queue.put_back(requests)
                    break
            self._session.last_command = spec.name
            if self._session.tracker or self._context.monitoring:
                count = self._run_observed(specs, run, len(run) < len(requests))
            elif spec.is_compound:
                count = self._compounds.run(spec, run if self._pause.end_ns else requests)
            elif spec.route is READ:
                count = self._router.read(specs, run, is_followed=len(run) < len(requests))
            elif spec.route is WRITE:
                count = self._router.write(specs, run, size_bytes or size_of(run))
            else:
                count = self._run_local(spec, run[0])
            is_long = len(run[0]) > FEW_ARGS_MAX  # such a request ends the piece
            if count == len(requests):
                break
            requests = requests[count:]
            if is_long or queue.blocked_reason is not None or self._session.is_closing:
                queue.put_back(requests)
                break
            spec = None

    def _run_observed(self, specs: Specs, run: list[list[bytes]], is_followed: bool) -> int:
        """Start a run while this client tracks keys, or any client monitors. Return how many have started.

        A run with keys to track waits until the client has no other pending run. So each invalidation has a
        clear place: before all replies of the run, or after them.
        """
        context = self._context
        session = self._session
        queue = self.request_queue
        replies = self.replies
        spec = specs[0]
        tracker = session.tracker
        queued = session.queued
        slot = replies.next_slot
        if tracker:
            advance_caching(tracker, spec, slot, queued)
            if tracker.has_caching:
                specs = specs[:1]
                run = run[:1]
        inner = queued.requests if queued and spec.name == b"exec" else []
        requests = list(zip(cycle(specs), run))
        keys = cached_keys(tracker, inner or requests) if tracker else []
        if tracker and keys:
            if replies.pending:
                queue.blocked_reason = ORDER
                return 0
            context.tracked.open(tracker, keys)
        if spec.is_compound:
            count = self._compounds.run(spec, run)
        elif spec.route is READ:
            count = self._router.read(specs, run, is_followed=is_followed)
        elif spec.route is WRITE:
            count = self._router.write(specs, run, size_of(run))
        else:
            count = self._run_local(spec, run[0])
        if tracker and keys and queue.blocked_reason is None:
            if replies.pending:
                queue.blocked_reason = ORDER
            else:
                context.tracked.close(tracker)
        if (
            context.monitoring
            and session.sentinel is None
            and (new := requests[max(self._shown_end - slot, 0) : count])
        ):
            self._shown_end = slot + count
            show_requests(context.monitoring, session, inner + new)
        return count

    def _next_run(self, requests: list[list[bytes]]) -> Specs:
        """Return the commands of the run that `requests` begin with. Raises CommandError."""
        first = self._lookup.resolve(requests[0])
        is_standalone = self._session.is_standalone
        if first.route is LOCAL and not first.is_compound:
            return (first,)
        if not (first.has_one_key or is_standalone) and (refusal := cluster_refusal(first, requests[0])):
            raise CommandError(self._context.with_standalone_hint(self._session, refusal))
        if first.is_compound:
            return (first,)
        specs: list[CommandSpec] = []
        for args in requests:
            spec = self._lookup.known(args[0])
            if spec is None or spec.route is not first.route or not spec.accepts(len(args)):
                break
            if spec.route is READ and spec.keys.has_none != first.keys.has_none:  # see `may_read_at_follower`
                break
            if not spec.has_one_key:
                is_short_read = spec.route is READ and len(args) <= FEW_ARGS_MAX
                if (
                    spec.is_compound
                    or not is_short_read
                    or (not is_standalone and cluster_refusal(spec, args))
                ):
                    break
            specs.append(spec)
        if len(specs) > 1 and self._session.user.is_restricted:  # `known` has not checked the rights
            del specs[self._session.user.count_allowed(specs, requests) :]
        return tuple(specs) or (first,)

    def _is_unpaused(self, spec: CommandSpec, args: list[bytes]) -> bool:
        """True unless CLIENT PAUSE blocks the request. Clients can always authenticate."""
        if self._lookup.is_locked or self.ignores_pause:
            return True
        queued = self._session.queued if spec.name == b"exec" else None
        requests = queued.requests if queued else [(spec, args)]
        return not self._pause.holds(requests, self._context.executor.keyspace)

    def _must_yield(self) -> bool:
        """True if the tick is overdue. Always False inside `_run_backlog`, which decides that itself."""
        return not self._is_running and self._context.is_overdue()

    def _defer(self) -> None:
        """Yield to the tick, which continues with `resume`."""
        self.request_queue.defer()
        self._router.send(None)

    def _send(self) -> None:
        """Send all replies that are ready."""
        self._router.send(self.replies.take())

    # -- local commands ---------------------------------------------------------------------

    def _run_local(self, spec: CommandSpec, args: list[bytes]) -> int:
        """Run a LOCAL command and return 1, or return 0 if it has to wait."""
        session = self._session
        replies = self.replies
        pubsub = self._context.pubsub
        is_publish = spec.name in (b"publish", b"spublish")
        push_buffer = pubsub.push_buffers[session.client_id]
        if replies.pending and not (is_publish and push_buffer.has_all_pending):
            self.request_queue.blocked_reason = ORDER
            return 0
        # A login may check subscriptions, and the request behind it may compile the new user's patterns.
        if (
            (is_publish or spec.is_slow or (spec.name in USER_READS and session.node.users.by_name))
            and self._context.is_overdue()
        ) or (is_publish and not pubsub.maybe_admit(push_buffer)):
            self._defer()
            return 0
        if not self._may_begin(spec):
            self.request_queue.wait(NODE, partial(self._may_begin, spec))
            return 0
        replies.encode_answers()  # HELLO changes the protocol of later replies
        push_buffer.release_pushes()  # no message may follow the reply to UNSUBSCRIBE or RESET
        if spec.name in USER_READS and self._can_catch_up() and self._depends_on_users(spec, args):
            self._task.start(self._run_caught_up(spec, args), ())
            return 1
        if spec.name in LOGINS and not self._can_catch_up():
            self._context.unconfirmed_logins.add(session)
        outcome = self._context.run_local(spec, session, args)
        self._adopt_session()
        if isinstance(outcome, Awaited):
            reply = outcome.poll and outcome.poll()
            if reply is None and session.has_ended:
                reply = outcome.at_last()
            if reply is None:
                self.request_queue.block()
                self._context.awaited.add(session.client_id, outcome, partial(self._unblock, spec, args))
                return 1
            outcome = reply
        if isinstance(outcome, Sliced):
            self.request_queue.blocked_reason = ORDER
            self._context.callbacks.run_sliced(outcome, self._router, replies.reserve(1))
        elif isinstance(outcome, LateReply):
            pubsub.reserve(push_buffer, outcome)
            self._published_bytes += memory_of(args)
            if self._published_bytes > _PUBLISHED_BYTES_MAX and replies.pending:
                self._published_bytes = 0
                self.request_queue.blocked_reason = self.request_queue.blocked_reason or ORDER
        elif isinstance(outcome, Encoded) and "pubsub" in spec.flags:
            replies.ready.append(outcome.data)  # CLIENT REPLY does not suppress confirmations
            replies.answers.append(Encoded(b""))
        else:
            replies.answer(outcome)
        return 1

    def _may_begin(self, spec: CommandSpec) -> bool:
        sentinel = self._session.sentinel
        if sentinel is None:
            must_wait = is_too_early(self._session, spec)
        else:
            expects_master = sentinel.master is None and not self._context.is_unavailable
            must_wait = expects_master and spec.name in NEED_MASTER
        return not must_wait or self.request_queue.has_waited(self._context.config.leader_wait_ms)

    def _can_catch_up(self) -> bool:
        """True if this node follows a leader closely, and the client has not waited for it already."""
        context = self._context
        is_following = context.group.proposals.keeps_up and context.other_leader() is not None
        return is_following and self.request_queue.waiting_since_ns is None

    def _depends_on_users(self, spec: CommandSpec, args: list[bytes]) -> bool:
        """True if a recent change of users may affect this request, which is one of `USER_READS`."""
        if spec.name == b"hello" and b"auth" not in map(bytes.lower, args):
            return False
        is_default_login = "no_auth" in spec.flags and (len(args) == 2 or b"default" in args)
        return not is_default_login or bool(self._context.node.users.by_name)

    def _catch_up(self) -> Work:
        try:
            yield from self._task.read(lambda _keyspace: None)
        except CommandError:  # no leader, or too far behind: use the users that this node knows
            self._context.unconfirmed_logins.add(self._session)
        return None

    def _run_caught_up(self, spec: CommandSpec, args: list[bytes]) -> Work:
        yield from self._catch_up()
        check_rights(self._session, spec, args)
        reply = self._context.run_local(spec, self._session, args)
        self.adopt_user()
        return reply

    def _adopt_session(self) -> None:
        """Act on what LOCAL commands have changed in the session."""
        self._lookup.update()
        if self._session.reply_change is not None:
            self.replies.change_mode(self._session.reply_change)
            self._session.reply_change = None

    def _end_task(self, reply: Reply) -> None:
        self._adopt_session()
        self.replies.answer(reply)

    def _unblock(self, spec: CommandSpec, args: list[bytes], reply: Reply) -> None:
        """Answer the blocking command, and go on."""
        if spec.name in WAITS:
            self._context.note_unblocked(self._session, args)
        if not self._session.is_lost:
            self.replies.answers.append(reply)
            self.resume()
