"""Makes the clocks of running nodes jump, with a preloaded libfaketime (from Debian) that reads a file.

With FAKETIME_DONT_FAKE_MONOTONIC it only changes CLOCK_REALTIME (`time.time`, `time.time_ns`), like an
administrator or an NTP step. CLOCK_BOOTTIME and CLOCK_MONOTONIC stay correct. Without it libfaketime also
changes CLOCK_BOOTTIME, on which leases depend, and no real machine does that.

With it CPython's `time.sleep` fails, because libfaketime confuses the two clocks in its deadline. Nodes don't
call it.
"""

from __future__ import annotations

import time
from pathlib import Path

from tests.robustness.chaos.dials import Dials
from tests.support.cluster import NodeProcess

_LIBRARIES = "usr/lib/*/faketime/libfaketimeMT.so.1"
#: Interval in which a node reads its file again. Otherwise each reading of the clock would take 5 us instead
#: of 0.3.
CACHE_SECONDS = 1


class JumpingClocks:
    """Controls the clocks of all nodes."""

    def __init__(self, directory: Path) -> None:
        """`directory` is for the files."""
        self._dials = Dials(directory, "clock")
        self._library = next(iter(sorted(Path("/").glob(_LIBRARIES))), None)

    def reason_against(self) -> str:
        """Return why clocks can't be made to jump, or "" if they can."""
        return "" if self._library else "needs libfaketime (apt-get install faketime)"

    def environment(self, node_id: int) -> dict[str, str]:
        """Return the environment for a node's process. Its clock is correct at first."""
        self.jump(node_id, seconds=0)
        return {
            "LD_PRELOAD": str(self._library),
            "FAKETIME_TIMESTAMP_FILE": str(self._dials.path(node_id)),
            "FAKETIME_CACHE_DURATION": str(CACHE_SECONDS),
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }

    def jump(self, node_id: int, *, seconds: int) -> None:
        """Set the error of a node's clock. It takes effect within `CACHE_SECONDS`."""
        self._dials.turn(node_id, f"{seconds:+d}")


def cluster_lead_seconds(leader: NodeProcess) -> int | None:
    """Return how far the cluster's time is ahead of the true time, beyond a second. None if it doesn't serve.

    Raises NoAnswer.
    """
    before = int(time.time())
    seconds = leader.ask("EVAL_RO", "return tonumber(redis.call('TIME')[1])", 0)
    if not isinstance(seconds, int):
        return None
    return seconds - min(max(seconds, before - 1), int(time.time()) + 1)
