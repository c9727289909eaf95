"""Records memory, disk and file descriptor usage, and detects leaks.

The measurements are divided into thirds. Caches and logs may fill during the first. The last must not be much
above the second. A third's level is its lower quartile: flushes, snapshots and leadership raise the usage for
a while, but only a leak raises its floor.

The archive holds the last minutes of writes, so its size follows the write rate and shows no leak. Its old
files are counted instead: whatever pruning misses grows old.
"""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

MEMORY, DISK, FILES, THREADS = "MB of memory", "MB on disk", "open files", "threads"
OLD_FILES = "old files"
SAMPLE_SECONDS = 5
#: With fewer measurements, a third is shorter than the cycles in which logs and the archive are pruned.
SAMPLES_MIN = 1200 // SAMPLE_SECONDS
#: A level may grow by this fraction, plus a fixed amount per unit. A log grows and shrinks in 16 MB files.
#: A node starts a pool of 8 threads when it first finds its disk slow.
_GROWTH_PART = 0.05
_SLACK = {MEMORY: 4, DISK: 16, FILES: 5, THREADS: 10, OLD_FILES: 5}
#: Well past the archive's retention period. Only its fixed files and a few unchanged tables get this old.
_OLD_SECONDS = 600


class Usage:
    """Resource usage samples from a period without process restarts."""

    def __init__(self, path: Path) -> None:
        """Each measurement is also appended to the CSV file `path`."""
        self._path = path
        #: By owner and unit.
        self._series = defaultdict[tuple[str, str], list[int]](list)

    def add(self, owner: str, amounts: Mapping[str, int]) -> None:
        """Record one measurement for each unit."""
        with self._path.open("a") as file:
            for unit, amount in amounts.items():
                self._series[owner, unit].append(amount)
                file.write(f"{time.strftime('%X')},{owner},{unit},{amount}\n")

    def leaks(self) -> list[str]:
        """Return a line for each amount that grows."""
        found = []
        for (owner, unit), amounts in self._series.items():
            if len(amounts) >= SAMPLES_MIN:
                _, before, after = _levels(amounts)
                if after > before * (1 + _GROWTH_PART) + _SLACK[unit]:
                    found.append(f"{owner} grows from {before} to {after} {unit}")
        return found

    def report(self) -> list[str]:
        """Return the levels and the peak of each amount."""
        count = min(map(len, self._series.values()), default=0)
        remark = "" if count >= SAMPLES_MIN else ", INCONCLUSIVE"
        lines = [f"usage in each third of the time without restarts ({count} measurements{remark}):"]
        for (owner, unit), amounts in self._series.items():
            if len(amounts) >= 3:
                levels = "".join(f"{level:6}" for level in _levels(amounts))
                lines.append(f"  {owner:8}{unit:14}{levels}, at most {max(amounts)}")
        return lines


def usage_of(pid: int) -> dict[str, int]:
    """Measure a process. Return nothing if it has exited."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
        status = {words[0]: words[1:] for words in map(str.split, lines)}
        return {
            MEMORY: int(status["VmRSS:"][0]) >> 10,
            FILES: len(list(Path(f"/proc/{pid}/fd").iterdir())),
            THREADS: int(status["Threads:"][0]),
        }
    except OSError, KeyError:
        return {}


def old_files_in(directory: Path) -> dict[str, int]:
    """Count the old files in a directory tree."""
    limit = time.time() - _OLD_SECONDS
    count = 0
    for parent, _, names in directory.walk():
        for name in names:
            with suppress(FileNotFoundError):  # pruned meanwhile
                count += (parent / name).lstat().st_mtime < limit
    return {OLD_FILES: count}


def _levels(amounts: Sequence[int]) -> list[int]:
    count = len(amounts) // 3
    return [sorted(amounts[first : first + count])[count // 4] for first in (0, count, 2 * count)]
