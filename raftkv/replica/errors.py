"""The library's exceptions, and the wire encoding of results and errors.

A reply is a type byte followed by a MessagePack-encoded result or Refusal, or by an error message.
"""

import signal
import traceback
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, Final

import msgspec

_TEXT_CHARS_MAX: Final = 2000
NO_SPACE_TEXT: Final = "not enough free disk space"


class ReplicaError(Exception):
    """Base class for all library errors."""


class Refusal(ReplicaError):
    """Base class for errors that your commands raise to reject a call. The command is rolled back.

    The caller receives an exception of the same class. Its arguments and attributes arrive as plain values: a
    dataclass becomes a dict, for example.
    """


class KeyReused(Refusal):
    """The idempotency key passed to `once` was already used with a different command or arguments."""


class CommandFailed(ReplicaError):
    """A command or a client's read raised an unexpected exception, or got invalid arguments.

    The state is unchanged, and the traceback is logged.
    """


class NotDone(ReplicaError):
    """The call had no effect and never will, so it is safe to retry.

    The usual causes are low disk space, or no leader being available within `leader_wait_ms`.
    """


class OutcomeUnknown(ReplicaError):
    """The call may have taken effect, or may still do so.

    Retry only if the command is idempotent, or if every attempt uses `once` with the same key.

    This error usually means that the leader failed or lost quorum during the call.
    """


class Stopped(ReplicaError):
    """The replica or client is not running. An in-flight command may still take effect."""


class LockLost(ReplicaError):
    """The lease on a lock could not be renewed in time. Another owner may now hold the lock."""


def is_interrupt(error: BaseException) -> bool:
    """True if `error` must end the program: a KeyboardInterrupt, or a SystemExit from a signal handler.

    If a command itself calls `sys.exit`, as argparse does on invalid input, that is an ordinary failure.
    Otherwise the retries of one call would end each new leader in turn.
    """
    if not isinstance(error, SystemExit):
        return isinstance(error, KeyboardInterrupt)
    handlers = [getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()]
    for (caller, _), (frame, _) in pairwise(traceback.walk_tb(error.__traceback__)):
        # A handler may be wrapped, or have uninstalled itself. It still received the interrupted frame.
        values = list(frame.f_locals.values())
        values += [each for value in values if type(value) is tuple for each in value]  # for *args
        if frame.f_code in handlers or any(each is caller for each in values):
            return True
    return False


RESULT: Final = b"="
_REFUSAL: Final = b"!"
FAILURE: Final = b"?"
_KINDS: Final = {FAILURE: CommandFailed, b"-": NotDone, b"~": OutcomeUnknown}
#: Reply types that make a client fail over. Stopped reaches clients as OutcomeUnknown.
TRY_ANOTHER_REPLICA: Final = (b"-", b"~")


def error_reply(error: ReplicaError) -> bytes:
    """Serialize `error` as a reply. Encoding errors propagate if its attributes cannot be serialized."""
    if isinstance(error, Refusal):
        kind = type(error)
        reply = msgspec.msgpack.encode((kind.__module__, kind.__qualname__, error.args, vars(error)))
        msgspec.msgpack.decode(reply)
        return _REFUSAL + reply
    mark = next((mark for mark, kind in _KINDS.items() if isinstance(error, kind)), b"~")
    return mark + str(error)[:_TEXT_CHARS_MAX].encode(errors="replace")


def result_in(reply: bytes) -> bytes:
    """Return the still-encoded return value in a call's `reply`, or raise the exception that it contains."""
    if not reply.startswith(RESULT):
        raise error_in(reply)
    return reply[1:]


def error_in(reply: bytes) -> ReplicaError:
    """Decode an error reply into an exception. An unknown Refusal subclass becomes a plain Refusal."""
    mark = reply[:1]
    body = reply[1:]
    if mark != _REFUSAL:
        return _KINDS.get(mark, OutcomeUnknown)(body.decode(errors="replace"))
    module, name, args, attributes = msgspec.msgpack.decode(body)
    # The module only breaks ties, because it is `__main__` in some of the processes.
    named = [kind for kind in _subclasses(Refusal) if kind.__qualname__ == name]
    kind = max(reversed(named), key=lambda each: each.__module__ == module, default=Refusal)
    refusal = kind.__new__(kind)  # the class's own `__init__` may take other arguments
    refusal.args = tuple(args)
    vars(refusal).update(attributes)
    return refusal


def _subclasses(kind: type[Any]) -> Iterator[type[Refusal]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)
