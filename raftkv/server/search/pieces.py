"""Divides a large change of a document into pieces, so that no log entry has all postings of a long text.

A piece changes some of the words and stems whose counts differ. It leaves an *intermediate* document, which
has the unchanged words, the new counts of the words that are done, and the old counts of the others:

    old            ant cat ant eel fox
    new            ant dog cat elk fox fox
    intermediate   cat | ant dog | eel fox

The postings are always exactly those of the stored document. So any leader can continue from there, even one
that knows nothing of pieces, and even if the key has changed again. The words of an intermediate document are
not in the order of any text, so its key must be stale, which makes queries ignore the document.

Comparing two long texts takes several steps too. Its progress is only kept in memory.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import batched, filterfalse
from typing import Final, NamedTuple

from raftkv.server.search import rows
from raftkv.server.search.documents import STEMS_AT, WORDS_AT, Document, TextPosition, has_old_text
from raftkv.server.search.schema import Index
from raftkv.server.search.text import GAP

#: A piece changes about this many words and stems.
TERMS_COUNT: Final = 4000
#: One step of a comparison passes over about this many words.
_STEP_WORDS_COUNT: Final = 40_000
_POSITIONS: Final[tuple[TextPosition, ...]] = WORDS_AT, STEMS_AT

#: A field number, and the position of its words or stems.
_Place = tuple[int, TextPosition]
#: Some of the words of a document, as `text.joined` stores them.
_Texts = dict[_Place, bytes]
_Counts = dict[_Place, Counter[bytes]]


class Piece(NamedTuple):
    """A step from one document toward another."""

    #: The document to store.
    document: Document
    #: The postings that change are those in which these two differ.
    before: Document | None
    after: Document | None
    is_last: bool


@dataclass(slots=True)
class _Division:
    #: The old and the new texts of each piece.
    old: list[_Texts] = field(default_factory=list)
    new: list[_Texts] = field(default_factory=list)
    #: The words that no piece changes. Only an intermediate document needs them.
    kept: _Texts = field(default_factory=dict)
    done_count: int = 0


class Divider:
    """Finds the pieces of changes. It remembers the latest division, because comparing the words is slow."""

    def __init__(self) -> None:
        #: The division is valid if this index has the first texts, and should get the second.
        self._change: tuple[Index, object, object] | None = None
        self._division = _Division()
        #: The remaining work on the division.
        self._dividing: Iterator[int] = iter(())

    def next_piece(self, index: Index, old: Document | None, new: Document | None) -> Piece | None:
        """Return the next step from the document `old` to `new`. None if the rest should be done at once."""
        either = new or old
        worded = [each for each in (old, new) if each and each.words_count]
        # An intermediate document has the larger count, so that it counts as long until the last piece.
        words_count = max([each.words_count for each in worded], default=0)
        change = index, _texts_in(index, old), _texts_in(index, new)
        if either is None or words_count <= TERMS_COUNT or change[1] == change[2]:
            return None
        # An upgrade changes the content of each posting, and a document has only one form. So all old words
        # are removed first.
        is_old = has_old_text(index, worded[0])
        is_upgrade = has_old_text(index, worded[-1]) != is_old
        if self._change != change:
            self._change = change
            self._division = _Division()
            self._dividing = _divide(index, old, None if is_upgrade else new, self._division)
        passed_count = 0
        for count in self._dividing:
            passed_count += count
            if passed_count > _STEP_WORDS_COUNT:
                return postponed(index, old, either)

        division = self._division
        at = division.done_count
        before = old and _with_texts(index, old, [division.old[at]], words_count, is_old=is_old)
        after = _with_texts(index, either, [division.new[at]], words_count, is_old=is_old)
        if at + 1 == len(division.new):
            self._change = None
            self._division = _Division()
            if is_upgrade:
                document = _with_texts(index, either, [], words_count, is_old=not is_old)
                return Piece(document, before, after, is_last=False)
            return None if new is None else Piece(new, before, after, is_last=True)
        texts = [division.kept, *division.new[: at + 1], *division.old[at + 1 :]]
        document = _with_texts(index, either, texts, words_count, is_old=is_old)
        self._change = index, _texts_in(index, document), change[2]
        division.done_count += 1
        return Piece(document, before, after, is_last=False)


def postponed(index: Index, old: Document | None, new: Document) -> Piece:
    """Return a piece that changes no words. It only adds a new document, so that FT.INFO counts it."""
    if old is not None:
        return Piece(old, None, None, is_last=False)
    document = _with_texts(index, new, [], new.words_count, is_old=has_old_text(index, new))
    return Piece(document, None, document, is_last=False)


def _divide(index: Index, old: Document | None, new: Document | None, division: _Division) -> Iterator[int]:
    """Fill `division` with at least one piece. Yield the number of words that each part of that passes."""
    old_counts: _Counts = {}
    new_counts: _Counts = {}
    for document, counts in ((old, old_counts), (new, new_counts)):
        for each in index.text_fields:
            text = document.texts[each.number] if document else None
            for position in _POSITIONS:
                words = text[position][1:-1].split(GAP + GAP) if text and text[position] else []
                counts[each.number, position] = Counter(words)
                yield len(words)

    # A posting has the counts of all fields, so a word that changes in one of them is changed in all.
    changed: dict[TextPosition, dict[bytes, None]] = {position: {} for position in _POSITIONS}
    for one, other in ((old_counts, new_counts), (new_counts, old_counts)):
        for place, counted in one.items():
            count_of = other[place].get
            differing = [
                word
                for word, count in counted.items()
                if count_of(word) != count or len(word) >= rows.TERM_BYTES_MAX
            ]
            changed[place[1]] |= dict.fromkeys(differing)
            yield len(counted)

    groups: list[dict[TextPosition, Iterable[bytes]]] = [{}]
    if sum(map(len, changed.values())) <= TERMS_COUNT:
        groups[0].update(changed)
    else:
        groups.clear()
        for position, listed in changed.items():
            short = [word for word in listed if len(word) < rows.TERM_BYTES_MAX]
            groups += [{position: some} for some in batched(short, TERMS_COUNT, strict=False)]
            if len(short) < len(listed):  # long words may share a posting, so they change together
                groups.append({position: [word for word in listed if len(word) >= rows.TERM_BYTES_MAX]})
        for place, counted in new_counts.items():
            division.kept[place] = _repeated(filterfalse(changed[place[1]].__contains__, counted), counted)
            yield len(counted)
    for group in groups:
        for counts, texts in ((old_counts, division.old), (new_counts, division.new)):
            places = [place for place, counted in counts.items() if counted and place[1] in group]
            texts.append({place: _repeated(group[place[1]], counts[place]) for place in places})
            if len(groups) > 1:
                yield TERMS_COUNT * len(places)


def _repeated(words: Iterable[bytes], counts: Counter[bytes]) -> bytes:
    """Return `words` as `text.joined` does, each as often as `counts` says."""
    return b"".join([(GAP + word + GAP) * counts[word] for word in filter(counts.__contains__, words)])


def _texts_in(index: Index, document: Document | None) -> list[object] | None:
    return None if document is None else [document.values[each.number] for each in index.text_fields]


def _with_texts(
    index: Index, document: Document, parts: list[_Texts], words_count: int, *, is_old: bool
) -> Document:
    """Return a copy of `document` with the words in `parts`, in the form of 0.2.0 if `is_old`."""
    values = list(document.values)
    for number in [each.number for each in index.text_fields]:
        stored = document.texts[number]
        original = stored[0] if stored else None  # the order rows follow it
        words = [b"".join([texts.get((number, at), b"") for texts in parts]) for at in _POSITIONS]
        # No source has an empty digest, so no later write takes these words for those of its text.
        values[number] = [original, *words] if is_old else [original, *words, b"", 0, 0]
    return Document(document.key, words_count, values)
