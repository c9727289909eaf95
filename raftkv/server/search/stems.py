"""Stems the words of a long text in several steps, because that is the slowest part of its analysis."""

from typing import Final

from raftkv.server.search.text import stems_of

#: One step stems this many words.
_STEP_COUNT: Final = 4000
#: No key needs this many stems. If more are known, some are of replaced texts, and all are forgotten.
_KNOWN_COUNT_MAX: Final = 60_000


class Stems:
    """The stems for one key. Pass it to `documents.extract`.

    If words are `pending` afterward, the document lacks stems, and must not be stored or tested. Then call
    `step` until none are, and extract the document again.
    """

    def __init__(self) -> None:
        self.pending: list[bytes] = []
        self._known: dict[bytes, bytes] = {}
        self._spare_count = _STEP_COUNT

    def find(self, words: list[bytes]) -> dict[bytes, bytes] | None:
        """Return at least the stems of `words`. None if that takes more than the rest of one step."""
        known = self._known
        missing = [word for word in words if word not in known] if known else words
        if len(missing) > self._spare_count:
            self.pending += missing
            return None
        self._spare_count -= len(missing)
        known.update(zip(missing, stems_of(missing), strict=True))
        return known

    def step(self) -> None:
        if len(self._known) > _KNOWN_COUNT_MAX:
            self._known = {}
        words = self.pending[-_STEP_COUNT:]
        del self.pending[-_STEP_COUNT:]
        self._known.update(zip(words, stems_of(words), strict=True))
