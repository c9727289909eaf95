"""Loads the fields of a matching key, and formats them as Redis's search does."""

from dataclasses import dataclass
from typing import Any, Final, Self

from raftkv.server.core.keyspace import layout
from raftkv.server.core.resp.replies import printable
from raftkv.server.core.types.hashes import Hash
from raftkv.server.json.commands import path_of
from raftkv.server.json.documents import decode, encode, text_in
from raftkv.server.json.path import Path, decode_along
from raftkv.server.search.arguments import fail
from raftkv.server.search.documents import DocumentTooLarge, select
from raftkv.server.search.reader import Reader
from raftkv.server.search.schema import NUMERIC, Field, Index
from raftkv.server.search.values import Row, Several, Value, format_number

#: The name under which RETURN and LOAD give the key itself.
KEY_NAME: Final = b"__key"
#: The memory of one field in a reply, besides its name and value.
_FIELD_BYTES: Final = 150

#: Field values by the name under which they are shown. None is a JSON null.
Content = dict[bytes, bytes | None]


@dataclass(frozen=True, slots=True)
class Wanted:
    """A value to load from each key: a field of the schema, another hash field, or a JSON path."""

    name: bytes
    #: Its name in the reply.
    shown: bytes
    field: Field | None
    #: None for a hash, or if the name means nothing for a JSON document.
    path: Path | None

    @classmethod
    def of(cls, index: Index, name: bytes, shown: bytes) -> Self:
        """Raises CommandError for an invalid JSON path."""
        field = index.by_name.get(name)
        path = None
        if index.kind == layout.JSON:
            path = field.path if field else path_of(name) if name.startswith(b"$") else None
        return cls(name, shown, field, path)


def size_of(content: Content) -> int:
    return sum([len(name) + len(value or b"") + _FIELD_BYTES for name, value in content.items()])


def load(
    reader: Reader,
    index: Index,
    key: bytes,
    wanted: list[Wanted] | None,
    dialect: int,
    typed: Row | None = None,
) -> Content:
    """Return the `wanted` values of the matching `key`, or all its fields if that is None.

    Their `size_of` is added to the memory of `reader`, which raises CommandError at its limit. JSON numbers
    and arrays are also stored in `typed`, as the steps of an aggregation use them.
    """
    row = reader.key_row(key)
    assert row is not None, "an index refers to a missing key"
    value = row[layout.VALUE_OFFSET :]
    content: Content = {}

    def add(name: bytes, text: bytes | None) -> None:
        reader.hold(len(name) + len(text or b"") + _FIELD_BYTES)
        reader.work_us += 2
        content[name] = text

    def load_hash() -> None:
        fields = Hash(reader.keyspace, key, value=value, now_ms=reader.now_ms)
        if wanted is None:
            for page in fields.pages():
                for name, text in page.items():
                    add(name, text)
        for each in wanted or ():
            if (stored := fields.get(each.field.source if each.field else each.name)) is not None:
                is_number = each.field is not None and each.field.kind == NUMERIC
                add(each.shown, format_number(float(stored)) if is_number else stored)

    def load_json() -> None:
        text = text_in(value, reader.keyspace.get_page)
        if wanted is None:
            add(b"$", text if dialect < 3 else b"[%b]" % text)
            return
        paths = [each.path for each in wanted if each.path]
        root = decode_along(text, paths)
        for each in wanted:
            try:
                selected = select(reader.keyspace, root, each.path) if each.path else []
            except DocumentTooLarge:
                fail(f"ERR the path '{printable(each.name)}' visits too many values; use JSON.GET")
            if selected and dialect < 3:
                add(each.shown, _format_json(selected[0]))
            elif selected:
                parts = []
                for item in selected:  # one by one, because a path may select a large value many times
                    parts.append(encode(item))
                    reader.hold(len(parts[-1]))
                reader.hold(-sum(map(len, parts)))
                add(each.shown, b"[%b]" % b",".join(parts))
            if selected and typed is not None:
                typed[each.shown] = _typed(each, selected[0], content[each.shown], dialect)

    reader.with_pages(load_hash if index.kind == layout.HASH else load_json)
    for each in wanted or ():
        if each.name == KEY_NAME and each.shown not in content:
            add(each.shown, key)
    return content


def _typed(wanted: Wanted, first: Any, text: bytes | None, dialect: int) -> Value:
    """Return the value for an aggregation, given the `first` selected JSON value and the loaded `text`."""
    is_array = dialect >= 3
    if wanted.field is not None and wanted.field.kind == NUMERIC and type(first) is not str:
        is_array |= not isinstance(first, int | float)
        if first is not None and not isinstance(first, int | float):
            first = next((item for item in decode(encode(first)) if item is not None), None)
    value = float(first) if isinstance(first, int | float) else _format_json(first)
    return Several(value, text) if is_array and value is not None and text is not None else value


def _format_json(value: Any) -> bytes | None:
    if value is None:
        return None
    if type(value) is str:
        return value.encode()
    if type(value) in (int, bool):
        return b"%d" % value
    return format_number(value) if type(value) is float else encode(value)
