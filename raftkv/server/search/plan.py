"""Parses the options that FT.AGGREGATE and FT.HYBRID share into a `pipeline`, and runs it."""

from collections.abc import Iterable
from functools import partial
from itertools import count
from typing import Any, Final

from raftkv.server.core.keyspace import layout
from raftkv.server.core.resp.replies import printable
from raftkv.server.search import content
from raftkv.server.search.arguments import Arguments, fail, refuse
from raftkv.server.search.content import KEY_NAME, Wanted
from raftkv.server.search.documents import Document, sortable_value
from raftkv.server.search.expressions import EXPRESSIONS_BYTES_MAX, compile_expression
from raftkv.server.search.matching import First
from raftkv.server.search.pipeline import Arrange, Evaluate, Group, Step
from raftkv.server.search.reader import Reader, Steps
from raftkv.server.search.reducers import parse_reducer
from raftkv.server.search.schema import NUMERIC, TAG, TEXT, Field, Index
from raftkv.server.search.values import Row, formatted, size_of

ARGUMENTS_MAX: Final = 4096
SCORE_NAME: Final = b"__score"
#: As in Redis. Each property takes one pass over the rows, without a pause.
_SORT_PROPERTIES_MAX: Final = 8

#: The rows of a reply.
Results = list[dict[bytes, Any]]


class Plan:
    """What a request does with its matches."""

    def __init__(self, index: Index, dialect: int) -> None:
        self.index = index
        self.dialect = dialect
        self.params: dict[bytes, bytes] = {}
        self.steps: list[Step] = []
        self.loaded: list[Wanted] = []
        self.loads_all = False
        #: The properties that the first steps use, although nothing defines them before.
        self.implied: dict[bytes, None] = {}
        #: The SORTBY and LIMIT after the last GROUPBY.
        self.arrange: Arrange | None = None
        self._defined: set[bytes] = set()
        self._is_grouped = False
        self._expressions_bytes = 0
        self._token_counter = count()

    def parse(self, command: str, option: str, arguments: Arguments) -> None:
        """Consume the arguments of an `option` of `command`. Raises CommandError."""
        match option:
            case "LOAD":
                self._parse_load(arguments)
            case "APPLY" | "FILTER":
                self._parse_expression(arguments, has_name=option == "APPLY")
            case "GROUPBY":
                self._parse_group(arguments)
            case "SORTBY":
                self._parse_sort(arguments)
            case "LIMIT":
                arrange = self.arranging()
                arrange.offset = arguments.count()
                arrange.count = arguments.count()
            case "PARAMS":
                self.params = arguments.params(self.params)
            case "DIALECT":
                self.dialect = arguments.dialect()
            case "TIMEOUT":  # results are never partial
                arguments.count()
            case _:
                refuse(f"{command} {option}")

    def check_properties(self, given: Iterable[bytes]) -> None:
        """Raise CommandError if a step uses an unknown property. Each match has the `given` ones."""
        for name in given:
            self.implied.pop(name, None)
        for name in self.implied:
            if name not in self.index.by_name and not self.loads_all:
                _fail_unknown(name)

    def arranging(self) -> Arrange:
        """Return `arrange`, after adding that step if there is none."""
        if self.arrange is None:
            self.arrange = Arrange()
            self.steps.append(self.arrange)
        return self.arrange

    def first(self) -> First | None:
        """Return which matches the steps need, if they begin with a limit that an index can apply."""
        arrange = self.arrange
        if arrange is None or self.steps[0] is not arrange:
            return None
        if not arrange.order:
            return First(arrange.end)
        name, is_descending = arrange.order[0]
        field = self.index.by_name.get(name)
        is_replaced = any(each.shown == name and each.name != name for each in self.loaded)
        if field is None or is_replaced or name == SCORE_NAME:
            return None
        if name not in self.implied and not self._loads_sortable_value(field):
            return None
        return First(arrange.end, field, is_descending, is_stable=True, has_more_keys=len(arrange.order) > 1)

    def _loads_sortable_value(self, field: Field) -> bool:
        """True if LOAD gives `field` the value by which the index sorts it."""
        if self.index.kind == layout.HASH:
            return field.kind == NUMERIC or self.index.keeps_case(field)
        # If the first of several selected values is null, a loaded value is null too, unlike the indexed one.
        # An array of strings is loaded as JSON text.
        return field.kind == NUMERIC and field.path.is_static

    def _use(self, name: bytes) -> None:
        if name not in self._defined:
            if self._is_grouped:
                _fail_unknown(name)
            self.implied[name] = None

    def _property(self, word: bytes) -> bytes:
        self._use(name := word.removeprefix(b"@"))
        return name

    def _parse_load(self, arguments: Arguments) -> None:
        if self._is_grouped:
            fail("LOAD cannot be applied after projectors or reducers")
        if arguments.maybe("*"):
            self.loads_all = True
            return
        for word, alias in arguments.aliased():
            name = word.removeprefix(b"@")
            self.loaded.append(Wanted.of(self.index, name, alias or name))
            self._defined.add(alias or name)

    def _parse_expression(self, arguments: Arguments, *, has_name: bool) -> None:
        text = arguments.take()
        self._expressions_bytes += len(text)
        if self._expressions_bytes > EXPRESSIONS_BYTES_MAX:
            fail(f"ERR the expressions are longer than {EXPRESSIONS_BYTES_MAX} bytes")
        expression = compile_expression(text, self._use, self._token_counter)
        name = None
        if has_name:
            name = arguments.take() if arguments.maybe("AS") else text
            self._defined.add(name)
        self.steps.append(Evaluate(expression, len(text), name))

    def _parse_group(self, arguments: Arguments) -> None:
        group = Group(list(map(self._property, arguments.counted())))
        defined = set(group.names)
        while arguments.maybe("REDUCE"):
            reducer = parse_reducer(arguments, self._property)
            if reducer.name in defined:
                fail(f"Property `{printable(reducer.name)}` specified more than once")
            defined.add(reducer.name)
            group.reducers.append(reducer)
        self.steps.append(group)
        self._defined = defined
        self._is_grouped = True
        self.arrange = None

    def _parse_sort(self, arguments: Arguments) -> None:
        arrange = self.arranging()
        if arrange.order:
            refuse("a second SORTBY without a GROUPBY before it")
        if self.steps[-1] is not arrange:
            refuse("another step between LIMIT and SORTBY")
        words = Arguments(arguments.counted())
        while words:
            arrange.order.append((self._property(words.take()), words.descending()))
        if len(arrange.order) > _SORT_PROPERTIES_MAX:
            fail(f"ERR SORTBY is limited to {_SORT_PROPERTIES_MAX} properties")
        if arguments.maybe("MAX"):
            arrange.count = arguments.count() or arrange.count


def _fail_unknown(name: bytes) -> None:
    fail(f"Property `{printable(name)}` not loaded nor in schema")


def _tags_among(stored: list[Wanted], index: Index, dialect: int) -> list[tuple[bytes, int]] | None:
    """Return the name and field number of each `stored` value. None unless documents have them as tags."""
    tags = []
    for wanted in stored:
        field = wanted.field
        if field is None or field.kind != TAG:
            return None
        if index.kind == layout.JSON and (dialect >= 3 or not field.is_extended):
            return None
        tags.append((wanted.shown, field.number))
    return tags


class Run:
    """One run of a `Plan`: call `add` for each match, and then `finish`."""

    def __init__(self, reader: Reader, plan: Plan, steps: list[Step] | None = None) -> None:
        """`steps` replace those of `plan`, for one shard's part."""
        self._reader = reader
        self._steps = plan.steps if steps is None else steps
        self._plan = plan
        index = plan.index
        #: The values that the index itself has, and those that must be read from the key.
        self._indexed: list[Wanted] = []
        self._stored: list[Wanted] = []
        for wanted in plan.loaded:
            # The index cannot tell a JSON number from an array that has one.
            is_number = index.kind == layout.HASH and wanted.field and wanted.field.kind == NUMERIC
            (self._indexed if is_number or wanted.name == KEY_NAME else self._stored).append(wanted)
        for name in plan.implied:
            if field := index.by_name.get(name):
                is_sortable = field.kind in (TAG, TEXT) and "SORTABLE" in field.flags
                is_whole_tag = field.kind == TAG and index.kind == layout.HASH
                is_indexed = field.kind == NUMERIC or is_sortable or is_whole_tag
                (self._indexed if is_indexed else self._stored).append(Wanted.of(index, name, name))
        #: The names and field numbers of the `_stored` values, if documents have them all as their tags.
        self._tags = None if plan.loads_all else _tags_among(self._stored, index, plan.dialect)
        self._results: Results = []
        #: The memory of the results.
        self.size_bytes = 0

    def add(self, document: Document, row: Row) -> None:
        """Take a match, whose `row` has its scores and distances."""
        self.add_loaded(self.load(document), row)

    def add_loaded(self, loaded: Row, row: Row) -> None:
        """Like `add`, given the result of `load`."""
        if row:
            row |= {each.shown: row[each.name] for each in self._stored if each.name in row}
        row |= loaded
        self.push(row, 0)

    def load(self, document: Document) -> Row:
        """Return the values of a match that the plan needs."""
        row = self._tags_of(document)
        if row is None:
            row = self._load_stored(document.key)
        for wanted in self._indexed:
            field = wanted.field
            value = document.key if field is None else sortable_value(self._plan.index, field, document)
            if value is not None:
                row[wanted.shown] = value
        return row

    def _tags_of(self, document: Document) -> Row | None:
        """Return the `_stored` values without reading the key. None if `document` lacks one of them."""
        if self._tags is None:
            return None
        row: Row = {}
        for shown, at in self._tags:
            if at in document.values[len(self._plan.index.fields) :]:  # it is among the non-strings
                return None
            if tags := document.tags[at]:
                row[shown] = tags[0]
        return row

    def _load_stored(self, key: bytes) -> Row:
        plan = self._plan
        typed: Row = {}
        load = partial(content.load, self._reader, plan.index, key, dialect=plan.dialect, typed=typed)
        loaded = (load(None) if plan.loads_all else {}) | (load(self._stored) if self._stored else {})
        self._reader.hold(-content.size_of(loaded))  # the step that keeps the row counts it
        return {**loaded, **typed}

    def finish(self) -> Steps[Results]:
        for position, step in enumerate(self._steps, 1):
            for row in step.release(self._reader):
                self.push(row, position)
                if self._reader.is_due:
                    yield self._reader.pause()
        return self._results

    def push(self, row: Row, first: int) -> None:
        """Pass `row` through the steps from the position `first` on, and add what is left to the reply."""
        self._reader.work_us += 3 + len(row) + len(self._steps)
        for step in self._steps[first:]:
            if (following := step.take(row, self._reader)) is None:
                return
            row = following
        size_bytes = size_of(row) + sum(map(len, row))
        self._reader.hold(size_bytes)
        self.size_bytes += size_bytes
        self._results.append({name: formatted(value) for name, value in row.items()})
