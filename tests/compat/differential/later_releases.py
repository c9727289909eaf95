"""Lists the reference servers newer than Redis 7.2, and normalizes their replies."""

from __future__ import annotations

from bisect import bisect
from typing import Any, Final

REDIS: Final = "redis-server-8.8"
VALKEY: Final = "valkey-server"
#: raftkv leaves out these fields of XINFO STREAM.
_UNUSED_PRODUCERS: Final = dict.fromkeys((b"idmp-duration", b"idmp-maxsize"), 100) | dict.fromkeys(
    (b"pids-tracked", b"iids-tracked", b"iids-added", b"iids-duplicates"), 0
)


def without_idle_times(reply: Any) -> Any:
    """Replace each idle time by its class: released, fresh, hours, or decades."""
    if not isinstance(reply, list):
        return reply
    if [type(item) for item in reply[2:]] == [int, int]:
        return [*reply[:2], bisect((0, 5_000_000, 10**12), reply[2]), reply[3]]
    return list(map(without_idle_times, reply))


def comparable(args: list[bytes], reply: Any) -> str:
    """Return a reply as text. The elements of a scan come in any order."""
    if args[0].endswith(b"SCAN") and isinstance(reply, list):
        reply = [reply[0], sorted(reply[1])]
    elif args[0] in (b"XPENDING", b"XREADGROUP"):
        reply = without_idle_times(reply)
    elif args[:2] == [b"XINFO", b"STREAM"] and isinstance(reply, list):
        fields = _UNUSED_PRODUCERS | dict(zip(reply[::2], reply[1::2], strict=True))
        reply = sorted(item for item in fields.items() if not item[0].startswith(b"radix"))
    return repr(reply)
