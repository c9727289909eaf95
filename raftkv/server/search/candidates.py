"""Finds the candidates of a condition in the postings, without reading documents.

The parts of an intersection read their postings in turns, until one has finished. The others continue only
while that is cheaper than testing its candidates. So the cost follows the rarest part, without statistics.
"""

from collections.abc import Generator
from dataclasses import dataclass
from typing import Final

from raftkv.server.core.keyspace.layout import next_prefix
from raftkv.server.search import rows
from raftkv.server.search.backlog import Numbers
from raftkv.server.search.conditions import Condition, Near, Terms
from raftkv.server.search.nearest import all_chunks
from raftkv.server.search.reader import Reader, Steps
from raftkv.server.search.rows import NUMBER_BYTES
from raftkv.server.search.schema import SHARED_TEXT_BIT, Field, Index

#: A query holds at most this many postings. It tests documents instead of reading more.
POSTINGS_MAX: Final = 1 << 18
#: The memory of a candidate in a set and a list.
CANDIDATE_BYTES: Final = 120
#: The memory of an entry of `Near.known`.
_DISTANCE_BYTES: Final = 100
#: Looking up and testing a document costs as much as reading this many postings.
POSTINGS_PER_TEST: Final = 12
#: The first turn of a condition is short, because the rarest one often has a single match.
_FIRST_POSTINGS_COUNT: Final = 4
#: A search for terms reads this many postings, before it skips the remaining ones of a term.
_TERM_POSTINGS_COUNT: Final = 12
#: It is not worth narrowing down this many candidates.
_FEW_COUNT: Final = 10


@dataclass(slots=True)
class Candidates:
    """A set of documents that includes all matches of a condition."""

    numbers: set[bytes]
    #: True if all candidates match.
    is_exact: bool
    #: True if the candidates are all documents except `numbers`.
    is_inverted: bool = False
    #: Further documents that inverted candidates lack. None of them is in `numbers`.
    ignored: Numbers | None = None

    def __contains__(self, number: bytes) -> bool:
        is_ignored = self.ignored is not None and number in self.ignored
        return (number in self.numbers) != self.is_inverted and not is_ignored

    def count_among(self, documents_count: int) -> int:
        count = len(self.numbers)
        return documents_count - count - len(self.ignored or ()) if self.is_inverted else count

    def leave_out(self, ignored: Numbers) -> None:
        """Exclude the `ignored` documents, which the caller has removed from `numbers`."""
        self.ignored = ignored if self.is_inverted else None

    def intersect(self, other: Candidates) -> None:
        """Keep the documents that `other` has too, apart from its `ignored` ones."""
        if self.is_inverted and other.is_inverted:
            self.numbers |= other.numbers
        elif self.is_inverted:
            self.numbers = other.numbers - self.numbers
        elif other.is_inverted:
            self.numbers -= other.numbers
        else:
            self.numbers &= other.numbers
        self.is_inverted &= other.is_inverted
        self.is_exact &= other.is_exact


def all_documents() -> Candidates:
    """Return the candidates of a condition that the postings say nothing about."""
    return Candidates(set(), is_exact=False, is_inverted=True)


#: Yields the cost of each piece of its work, in postings.
_Finding = Generator[int, None, Candidates]


class Finder:
    """Finds the candidates of one condition."""

    def __init__(self, reader: Reader, index: Index, condition: Condition) -> None:
        self._reader = reader
        self._index = index
        self._base = rows.base_of(reader.physical_db, index.id)
        self._held_count = 0
        self._held_max = min(POSTINGS_MAX, reader.keyspace.reply_bytes_max // 4 // CANDIDATE_BYTES)
        self._finding = self._find(condition)
        #: They are narrowed down when `run` finishes.
        self.candidates = all_documents()
        self.is_done = False

    def run(self, cost_max: float) -> Steps[None]:
        """Continue until the candidates are found, or about `cost_max` further postings were read."""
        cost = 0
        while not self.is_done and cost <= cost_max:
            try:
                cost += next(self._finding)
            except StopIteration as end:
                self.candidates = end.value
                self.is_done = True
                self._hold(len(self.candidates.numbers) - self._held_count)
            if self._reader.is_due:
                yield self._reader.pause()

    def release(self) -> None:
        """Free the candidates, including those of an unfinished `run`."""
        self._finding.close()
        self.candidates = all_documents()

    def _hold(self, count: int) -> None:
        self._held_count += count
        self._reader.hold(count * CANDIDATE_BYTES)

    def _find(self, condition: Condition) -> _Finding:
        is_exact = condition.is_exact
        if condition.source == "ranges":
            return (yield from self._in_ranges(condition.ranges, condition.fields, is_exact=is_exact))
        if condition.terms is not None:
            return (yield from self._of_terms(condition.terms, condition.fields, is_exact=is_exact))
        if condition.near is not None:
            return (yield from self._within(condition.near))
        if condition.source == "any":
            return (yield from self._union(condition.children))
        if condition.source == "each":
            found = yield from self._intersection(condition.children)
            found.is_exact &= is_exact
            return found
        if condition.excluded is not None and is_exact:
            found = yield from self._find(condition.excluded)
            if found.is_exact:
                found.is_inverted = not found.is_inverted
                return found
        return all_documents()

    def _in_ranges(self, ranges: list[rows.Range], fields: list[list[Field]], *, is_exact: bool) -> _Finding:
        """Read the postings in `ranges`. For words, `fields` has the fields that count for each range."""
        index = self._index
        reader = self._reader
        numbers: set[bytes] = set()
        for at, (first, end) in enumerate(ranges):
            scanned = self._base + first, self._base + end, _FIRST_POSTINGS_COUNT
            if not fields or len(fields[at]) >= len(index.text_fields):
                for row_keys in reader.posting_keys(*scanned):
                    if not self._maybe_add(numbers, [row_key[-NUMBER_BYTES:] for row_key in row_keys]):
                        return all_documents()
                    yield len(row_keys) + 1  # an empty batch has a cost too
                continue
            mask = index.mask_of(fields[at])
            is_exact &= mask < SHARED_TEXT_BIT
            for batch in reader.postings(*scanned):
                contents = {content for _, content in batch}
                is_exact &= b"" not in contents  # the document is not upgraded
                contents = {each for each in contents if not each or rows.decode_frequency(each)[1] & mask}
                kept = [row_key[-NUMBER_BYTES:] for row_key, content in batch if content in contents]
                if not self._maybe_add(numbers, kept):
                    return all_documents()
                yield len(batch) + 1
        return Candidates(numbers, is_exact)

    def _maybe_add(self, numbers: set[bytes], added: list[bytes]) -> bool:
        """Add to `numbers`. Return False if there are too many to hold; the caller must then drop them."""
        if self._held_count + len(added) > self._held_max:
            self._hold(-len(numbers))
            return False
        count = len(numbers)
        numbers.update(added)
        self._hold(len(numbers) - count)
        return True

    def _of_terms(self, terms: Terms, fields: list[list[Field]], *, is_exact: bool) -> _Finding:
        """Visit each distinct term, and skip the postings of those that do not match."""
        reader = self._reader
        head = self._base + rows.text_prefix(terms.field, b"")
        first, end = rows.range_of(self._base + rows.text_prefix(terms.field, terms.start))
        found = Candidates(set(), is_exact)
        while first < end and (batch := next(reader.postings(first, end, _TERM_POSTINGS_COUNT))):
            for row_key, _ in batch:
                if row_key < first:
                    continue
                term = row_key[len(head) : -NUMBER_BYTES - 1]
                first = head + term + b"\1"
                reader.work_us += 3
                is_cut_off = len(term) == rows.TERM_BYTES_MAX
                if is_cut_off or terms.matches(term):
                    ranges = [rows.range_of(rows.text_term(terms.field, term))]
                    postings = yield from self._in_ranges(ranges, fields, is_exact=not is_cut_off)
                    if postings.is_inverted:
                        self._hold(-len(found.numbers))
                        return postings
                    self._unite(found, postings)
                elif start := terms.dead_end(term):
                    first = next_prefix(head + start)
            yield POSTINGS_PER_TEST
        return found

    def _within(self, near: Near) -> _Finding:
        numbers: set[bytes] = set()
        for chunk in all_chunks(self._reader, self._base, near.field):
            within = near.vector.within(chunk, near.radius)
            if not self._maybe_add(numbers, [number for _, number in within]):
                self._reader.hold(-len(near.known) * _DISTANCE_BYTES)
                near.known.clear()
                return all_documents()
            if not self._reader.is_half_full:  # otherwise the test of a document measures it again
                known_count = len(near.known)
                near.known.update([(number, distance) for distance, number in reversed(within)])
                self._reader.hold((len(near.known) - known_count) * _DISTANCE_BYTES)
            yield 1 + len(chunk.numbers) // 4
        return Candidates(numbers, is_exact=False)  # only a test records the distance

    def _unite(self, found: Candidates, other: Candidates) -> None:
        count = len(found.numbers) + len(other.numbers)
        found.numbers |= other.numbers
        found.is_exact &= other.is_exact
        self._hold(len(found.numbers) - count)

    def _union(self, children: list[Condition]) -> _Finding:
        found = Candidates(set(), is_exact=True)
        for child in children:
            other = yield from self._find(child)
            if other.is_inverted:
                self._hold(-len(found.numbers) - len(other.numbers))
                return all_documents()
            self._unite(found, other)
        return found

    def _intersection(self, children: list[Condition]) -> _Finding:
        # A long term is likely to be an ID. If it has few postings, the others are never read.
        ordered = sorted(children, key=lambda each: -len(each.ranges[0][0]) if each.ranges else 0)
        running = [self._find(child) for child in ordered]
        found = Candidates(set(), is_exact=True, is_inverted=True)
        turn_cost = _FIRST_POSTINGS_COUNT + 1
        narrowing_cost = 0
        while running:
            finding = running.pop(0)
            cost = 0
            while cost <= turn_cost:
                if (
                    not found.is_inverted
                    and narrowing_cost >= (len(found.numbers) - _FEW_COUNT) * POSTINGS_PER_TEST
                ):
                    found.is_exact = False
                    return found
                try:
                    step_cost = next(finding)
                except StopIteration as end:
                    found.intersect(end.value)
                    break
                cost += step_cost
                narrowing_cost += 0 if found.is_inverted else step_cost
                yield step_cost
            else:
                running.append(finding)
        return found
