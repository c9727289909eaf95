"""The errors of the library, and how results and errors travel between processes.

A reply is one byte for its kind, followed by the result or the error in MessagePack.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec

_TEXT_CHARS_MAX: Final = 2000
NO_SPACE_TEXT: Final = "there is too little free disk space"


class ReplicaError(Exception):
    """The base of all errors of the library."""


class Refusal(ReplicaError):
    """The base of the errors that your commands raise on purpose. The command has changed nothing.

    It reaches the caller with its class, its arguments and its attributes, as plain values.
    """


class KeyReused(Refusal):
    """The key of `once` was used before, for another command or with other arguments."""


class CommandFailed(ReplicaError):
    """The method has a bug, or the call does not fit it. Nothing was changed. The traceback is logged."""


class NotDone(ReplicaError):
    """The call had no effect, and never will. A retry is safe.

    Usually there was no leader for `leader_wait_ms`, or disk space is short.
    """


class OutcomeUnknown(ReplicaError):
    """The call may have taken effect, or may still do so. A retry is safe only with `once`.

    Usually the leader failed or lost its majority during the call.
    """


class Stopped(ReplicaError):
    """The replica or client has not started, or has ended. A command in progress may still take effect."""


class LockLost(ReplicaError):
    """The lease of a lock could not be renewed in time. Another owner may hold the lock."""


RESULT: Final = b"="
_REFUSAL: Final = b"!"
_KINDS: Final = {b"?": CommandFailed, b"-": NotDone, b"~": OutcomeUnknown}
#: The replies after which another replica may do better. For clients, Stopped is an unknown outcome.
TRY_ANOTHER_REPLICA: Final = (b"-", b"~")


def error_reply(error: ReplicaError) -> bytes:
    """Return the reply for an error. Raises an exception if a refusal has values that can't be encoded."""
    if isinstance(error, Refusal):
        kind = type(error)
        reply = msgspec.msgpack.encode((kind.__module__, kind.__qualname__, error.args, vars(error)))
        msgspec.msgpack.decode(reply)
        return _REFUSAL + reply
    mark = next((mark for mark, kind in _KINDS.items() if isinstance(error, kind)), b"~")
    return mark + str(error)[:_TEXT_CHARS_MAX].encode(errors="replace")


def result_in(reply: bytes) -> bytes:
    """Return the encoded result in a reply, or raise its error."""
    if not reply.startswith(RESULT):
        raise error_in(reply)
    return reply[1:]


def error_in(reply: bytes) -> ReplicaError:
    """Return the exception in a reply that is no result. An unknown subclass of Refusal becomes Refusal."""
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
