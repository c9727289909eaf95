"""Divides a large change of a document into pieces, so that no log entry has all postings of a long text.

A piece changes the words and stems in one range of terms. It leaves an *intermediate* document, which has the
new words up to the end of that range, and the old words after it, all sorted:

    old            ant ant cat     | eel fox
    new            ant     cat dog | elk fox fox
    intermediate   ant     cat dog | eel fox

The postings are always exactly those of the stored document. So any leader can continue from there, even one
that knows nothing of pieces, and even if the key has changed again. The words of an intermediate document are
not in the order of any text, so its key must be stale, which makes queries ignore the document.
"""

from bisect import bisect_left
from itertools import chain, pairwise
from typing import Final, NamedTuple

from raftkv.server.search import rows
from raftkv.server.search.documents import STEMS_AT, WORDS_AT, Document, TextPosition, has_old_text
from raftkv.server.search.schema import Index
from raftkv.server.search.text import GAP, joined

#: A piece adds or removes about this many words and stems.
TERMS_COUNT: Final = 4000
_POSITIONS: Final[tuple[TextPosition, ...]] = WORDS_AT, STEMS_AT

#: A field number, and the position of its words or stems.
_Place = tuple[int, TextPosition]
#: The `joined` words in one range of terms.
_Texts = dict[_Place, bytes]


class Piece(NamedTuple):
    """A step from one document toward another."""

    #: The document to store.
    document: Document
    #: The postings that change are those in which these two differ.
    before: Document | None
    after: Document
    is_last: bool


class Divider:
    """Finds the pieces of changes. It remembers the latest division, because sorting the words is slow."""

    def __init__(self) -> None:
        #: The division is valid if this index has the first document, and should get the second.
        self._change: tuple[Index, Document, Document | None] | None = None
        #: The old and the new texts of each range, and the number of ranges that are done.
        self._old: list[_Texts] = []
        self._new: list[_Texts] = []
        self._done_count = 0

    def next_piece(self, index: Index, old: Document | None, new: Document | None) -> Piece | None:
        """Return the next step from the document `old` to `new`. None if the rest should be done at once."""
        either = new or old
        worded = [each for each in (old, new) if each and each.words_count]
        # An intermediate document has the larger count, so that it counts as long until the last piece.
        words_count = max([each.words_count for each in worded], default=0)
        if either is None or words_count <= TERMS_COUNT:
            return None
        is_old = has_old_text(index, worded[0])
        if has_old_text(index, worded[-1]) != is_old:
            return None  # an upgrade changes the content of each posting, and a document has only one form
        if old is None:  # its text has just been analyzed, so the first piece of a new document has no words
            words = _words_of(index, new)
            if sum([len(set(listed)) for listed in words.values()]) <= TERMS_COUNT:
                return None
            document = _with_texts(either, [dict.fromkeys(words, b"")], words_count, is_old=is_old)
            return Piece(document, None, document, is_last=False)
        if self._change != (index, old, new) and not self._maybe_divide(index, old, new):
            return None
        at = self._done_count
        is_last = at + 1 == len(self._new)
        before = _with_texts(old, [self._old[at]], words_count, is_old=is_old)
        after = _with_texts(either, [self._new[at]], words_count, is_old=is_old)
        if is_last:
            self._change = None
            self._old = []
            self._new = []
            return None if new is None else Piece(new, before, after, is_last=True)
        document = _with_texts(either, self._new[: at + 1] + self._old[at + 1 :], words_count, is_old=is_old)
        self._change = index, document, new
        self._done_count += 1
        return Piece(document, before, after, is_last=False)

    def _maybe_divide(self, index: Index, old: Document | None, new: Document | None) -> bool:
        """Divide the change from `old` to `new` into ranges. Return False if it is small enough for one."""
        fields = index.text_fields
        if old and new and all(old.values[each.number] == new.values[each.number] for each in fields):
            return False
        old_words = _words_of(index, old)
        new_words = _words_of(index, new)
        changed = {place: set(words) ^ set(new_words[place]) for place, words in old_words.items()}
        if sum(map(len, changed.values())) <= TERMS_COUNT:
            return False
        terms: list[bytes] = []
        for place, listed in chain(old_words.items(), new_words.items()):
            listed.sort()
            terms += dict.fromkeys(filter(changed[place].__contains__, listed))
        terms.sort()  # this only merges the sorted runs
        # Cutting off the bounds keeps the long words that share a posting in one range.
        bounds = [term[: rows.TERM_BYTES_MAX] for term in terms[TERMS_COUNT::TERMS_COUNT]]
        self._change = None
        self._old = _ranges_of(old_words, bounds)
        self._new = _ranges_of(new_words, bounds)
        self._done_count = 0
        return True


def _words_of(index: Index, document: Document | None) -> dict[_Place, list[bytes]]:
    words = {}
    for field in index.text_fields:
        text = document.texts[field.number] if document else None
        for position in _POSITIONS:
            stored = text[position] if text else b""
            words[field.number, position] = stored[1:-1].split(GAP + GAP) if stored else []
    return words


def _ranges_of(words: dict[_Place, list[bytes]], bounds: list[bytes]) -> list[_Texts]:
    """Split the sorted `words` before each of the `bounds`."""
    ranges: list[_Texts] = [{} for _ in range(len(bounds) + 1)]
    for place, listed in words.items():
        cuts = [0, *[bisect_left(listed, bound) for bound in bounds], len(listed)]
        for texts, (first, end) in zip(ranges, pairwise(cuts), strict=True):
            texts[place] = joined(listed[first:end])
    return ranges


def _with_texts(document: Document, ranges: list[_Texts], words_count: int, *, is_old: bool) -> Document:
    """Return a copy of `document` with the words in `ranges`, in the form of 0.2.0 if `is_old`."""
    values = list(document.values)
    for number in dict.fromkeys(number for number, _ in ranges[0]):
        stored = document.texts[number]
        original = stored[0] if stored else None  # the order rows follow it
        text = [original, *[b"".join([texts[number, at] for texts in ranges]) for at in _POSITIONS]]
        # No source has an empty digest, so no later write takes these words for those of its text.
        values[number] = text if is_old else [*text, b"", 0, 0]
    return Document(document.key, words_count, values)
