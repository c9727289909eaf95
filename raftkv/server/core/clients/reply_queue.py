"""Encodes one client's replies and puts them into the order of its requests.

Each request gets a seq when it starts. Replies may become known in any order. They are sent together, up to
the first seq that is still open:

    slots     0   1   2   3   4   5   6   7
              sent    |ready| ?  |waiting| ?
                      ^          ^
                 take() returns  kept until seq 4 is filled

Invariants: every seq is sent once, in order. `ReplyQueue._waiting` never contains the seq `_open`.

Clients of the standalone port take every error for "not done", and recover only from a lost connection. So
an error with `is_outage` ends their stream: the earlier replies are sent, and the connection is closed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from raftkv.server.core.acl.users import RIGHTS_CHANGED
from raftkv.server.core.resp.replies import OK, Error, Reply, encode, encode_many
from raftkv.server.core.session.session import ReplyMode, Session

#: A seq number that no connection reaches.
_NEVER: Final = 1 << 62
#: Later writes of the connection may be done although this one is not, so closing it would hide a gap.
_PLAIN_RIGHTS_CHANGED: Final = Error(RIGHTS_CHANGED.text.replace("TRYAGAIN", "ERR"))


class ReplyQueue:
    """The replies of one connection. It makes no object per request: a batch of 16 replies costs 1 us."""

    def __init__(self, session: Session, count_error: Callable[[Error], None]) -> None:
        """`session` has the client's protocol version. `count_error` is called with every error reply."""
        self._session = session
        self._count_error = count_error
        self._reply_bytes_max = int(session.node.settings.config.reply_bytes_max)
        #: Replies of the newest requests, which are not encoded yet. Callers may append to it.
        self.answers: list[Reply] = []
        #: Slots whose replies are not sent (redis CLIENT REPLY), or None.
        self.silent: range | None = None
        #: The first seq without a reply.
        self._open = 0
        #: The first seq that is not reserved.
        self._reserved = 0
        #: No reply is sent from this seq on; see `cut_at`.
        self._end = _NEVER
        #: True while the replies that were just encoded have an error that this client must not see.
        self._must_hide = False
        #: Replies before `_open` that were not taken yet.
        self.ready: list[bytes] = []
        #: Replies behind an open seq: lists of consecutive ones, by their first seq.
        self._waiting: dict[int, list[bytes]] = {}
        #: Total size of the replies in `_waiting`.
        self.waiting_bytes = 0

    @property
    def pending(self) -> int:
        """Number of reserved slots from the first open one on. Some of them may be filled."""
        return self._reserved - self._open

    def is_pending(self, seq: int) -> bool:
        """True if this reserved seq, or an earlier one, has no reply yet."""
        return seq >= self._open

    @property
    def buffered_bytes(self) -> int:
        """Bytes of all replies that were not taken yet."""
        return self.waiting_bytes + sum(map(len, self.ready))

    def record_errors(self) -> list[Error]:
        """Return a list to which all later error replies are appended."""
        recorded: list[Error] = []
        count_error = self._count_error

        def record(error: Error) -> None:
            recorded.append(error)
            count_error(error)

        self._count_error = record
        return recorded

    def reserve(self, count: int = 1) -> int:
        """Reserve slots for the next `count` requests, whose replies come later. Return the first seq."""
        if self.answers:
            self.encode_answers()
        first = self._reserved
        self._reserved = first + count
        return first

    def release(self, count: int) -> None:
        """Give up the newest `count` slots, whose requests will start again."""
        self._reserved -= count

    @property
    def next_seq(self) -> int:
        """The seq of the next request. A request that starts again gets the same one."""
        return self._reserved + len(self.answers)

    @property
    def skips_next(self) -> bool:
        """True if CLIENT REPLY SKIP suppresses the reply to the next request."""
        return self.silent is not None and self.next_seq + 1 == self.silent.stop

    def answer(self, reply: Reply) -> None:
        """Append a reply to `answers`. Use this if it may be an outage: no later request must start then."""
        if type(reply) is Error and reply.is_outage and self._session.hides_outages:
            self.cut_at(self.next_seq)
        self.answers.append(reply)

    def cut_at(self, seq: int) -> None:
        """Start no more requests, and drop the replies from this seq on that are not sent yet."""
        self._end = min(self._end, seq)
        self._session.close()

    def resolve_encoded(self, first_seq: int, count: int, data: bytes) -> bytes | None:
        """Like `resolve`, for the bytes of the newest `count` replies."""
        if first_seq == self._open and self.silent is None and not self.ready and first_seq < self._end:
            self._open = self._reserved
            return data
        self.fill(first_seq, [data, *[b""] * (count - 1)])
        return self.take()

    def resolve(self, first_seq: int, replies: Sequence[Reply]) -> bytes | None:
        """Fill reserved slots from `first_seq` on. Return all replies that can be sent now, or None."""
        count = len(replies)
        is_all = first_seq == self._open and first_seq + count == self._reserved
        is_alone = is_all and count and self.silent is None and not (self.answers or self.ready)
        is_direct = is_alone and self._end == _NEVER
        if is_direct and replies[0] is OK and (count == 1 or replies.count(OK) == count):
            self._open = self._reserved
            return b"+OK\r\n" * count
        datas = encode_many(replies, self._session.protocol, self._on_error, self._reply_bytes_max)
        if self._must_hide:
            self._hide_errors(first_seq, replies, datas)
        if is_alone and self._end == _NEVER:
            self._open = self._reserved
            return b"".join(datas)
        self.fill(first_seq, datas)
        return self.take()

    def _on_error(self, error: Error) -> None:
        self._count_error(error)
        if self._session.hides_outages and (error.is_outage or error is RIGHTS_CHANGED):
            self._must_hide = True

    def _hide_errors(self, first_seq: int, replies: Sequence[Reply], datas: list[bytes]) -> None:
        """Cut the stream at the first outage, and replace the other errors that Redis never sends."""
        self._must_hide = False
        for position, reply in enumerate(replies):
            if reply is RIGHTS_CHANGED:
                datas[position] = encode(_PLAIN_RIGHTS_CHANGED, self._session.protocol)
            elif type(reply) is Error and reply.is_outage:
                self.cut_at(first_seq + position)

    def fill(self, first: int, datas: list[bytes]) -> None:
        """Fill the slots from `first` on, each of them once. The queue keeps the list `datas`."""
        assert first + len(datas) <= self._reserved, "a reply for a sequence number that was not reserved"
        if (silent := self.silent) is not None:
            datas = [b"" if seq in silent else data for seq, data in enumerate(datas, first)]
        if first != self._open:
            assert first > self._open, "a reply for a sequence number that was already sent"
            if datas:
                assert first not in self._waiting, "a second reply for a sequence number"
                self._waiting[first] = datas
                self.waiting_bytes += sum(map(len, datas))
            return
        self._append(datas)
        while self._waiting and (following := self._waiting.pop(self._open, None)) is not None:
            self.waiting_bytes -= sum(map(len, following))
            self._append(following)

    def _append(self, datas: list[bytes]) -> None:
        self._open += len(datas)
        if self._open > self._end:
            del datas[self._end - self._open :]
        if self.ready:
            self.ready += datas
        else:
            self.ready = datas

    def end(self) -> None:
        """Free the replies that wait behind an open seq, because the connection is closed."""
        self._waiting = {}
        self.waiting_bytes = 0

    def change_mode(self, mode: ReplyMode) -> None:
        """Apply CLIENT REPLY, whose own reply gets the next seq. All earlier requests are answered."""
        own = self._reserved
        ends = {ReplyMode.ON: own, ReplyMode.SKIP: own + 2, ReplyMode.OFF: _NEVER}
        self.silent = range(own, ends[mode]) or None

    def encode_answers(self) -> None:
        """Encode the replies so far in the current protocol. HELLO changes it for later ones."""
        if self.answers:
            answers = self.answers
            self.answers = []
            datas = encode_many(answers, self._session.protocol, self._on_error, self._reply_bytes_max)
            if self._must_hide:
                self._hide_errors(self._reserved, answers, datas)
            self.fill(self.reserve(len(datas)), datas)

    def add_pushes(self, pushes: list[bytes]) -> None:
        """Put encoded messages behind the replies that are ready."""
        self.encode_answers()
        self.ready += pushes

    def take(self) -> bytes | None:
        """Return all replies that can be sent now joined, or None."""
        self.encode_answers()
        if not self.ready:
            return None
        data = b"".join(self.ready)
        self.ready = []
        return data
