"""Lets two versions of a user's Structs and dataclasses coexist during a rolling upgrade or after a rollback.

`UnknownMembers` keeps a version from dropping members that only the other one declares. `fingerprint`
recognizes the retry of a `once` call, even if another version sends it.
"""

from __future__ import annotations

import dataclasses
from hashlib import blake2b
from typing import Any, Final

import msgspec

#: Identifies a part of a value: the encoded key in a MessagePack map, or the position in an array.
_Label = bytes | int

_encode: Final = msgspec.msgpack.Encoder().encode
_split_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
#: The first bytes of MessagePack arrays and maps, the latter with the length of their header.
_ARRAY_MARKS: Final = {*range(0x90, 0xA0), 0xDC, 0xDD}
_MAP_MARKS: Final = {**dict.fromkeys(range(0x80, 0x90), 1), 0xDE: 3, 0xDF: 5}


@dataclasses.dataclass(slots=True)
class _Decoded:
    """An object, and its parts at the time when it was decoded."""

    value: object
    children: dict[_Label, _Decoded]
    unknown: dict[_Label, bytes]
    #: Set if the elements of a set or the keys of a dict have unknown members. These can't be matched with
    #: their objects, so the collection must not change. Holds its bytes without the members, and with them.
    frozen: tuple[bytes, bytes] | None = None


class UnknownMembers:
    """Remembers the members that decoding has skipped during one call, and encodes them again.

    1. They stay with their object, wherever the command moves it.
    2. A new object inherits them if it replaces one of its class under the same key or attribute, as with
       `lots[key] = replace(lots[key], price=5)`. A position in a list is no such key.
    3. Otherwise they are deleted with their object. But if the command also stores a new object of that
       class, it may be a copy, as in `lots = [replace(each) for each in lots]`. Then the command fails.
    """

    def __init__(self) -> None:
        self._by_id: dict[int, _Decoded] = {}
        self._by_row: dict[bytes, _Decoded] = {}
        #: Stored values without unknown members. They are only indexed if another value has some.
        self._unindexed: list[object] = []
        #: By id: the objects whose unknown members are not stored yet.
        self._unstored: dict[int, _Decoded] = {}
        self._new_classes: set[type] = set()
        #: True once an unknown member was seen.
        self.are_present = False

    def note(self, value: object, data: bytes, row_key: bytes | None) -> None:
        """Note a value that was just decoded from `data`. `row_key` is None for arguments, and in reads."""
        known = _encode(value)
        if known != data and sorted(known) != sorted(data):  # sets change their order
            decoded = self._index(value, data, is_stored=row_key is not None)
            if row_key is not None:
                self._by_row[row_key] = decoded
        elif row_key is not None:
            self._unindexed.append(value)
        while self.are_present and self._unindexed:
            self._index(self._unindexed.pop(), b"", is_stored=True)

    def _index(self, value: object, data: bytes, *, is_stored: bool) -> _Decoded:
        decoded = _Decoded(value, {}, {})
        children = _children_of(value)
        is_set = isinstance(value, set | frozenset)
        if children is None and not is_set:
            return decoded
        parts = _split(data)
        if isinstance(value, set | frozenset | dict):
            keys: Any = parts.values() if is_set else parts.keys()
            if _paths_in(*keys) - _paths_in(*map(_encode, value)):
                decoded.frozen = _encode(value), data
        if children is not None and decoded.frozen is None:
            if isinstance(value, dict) and len(children) == len(parts):  # a key's encoding may have changed
                parts = dict(zip(children, parts.values(), strict=True))
            for label, child in children.items():
                decoded.children[label] = self._index(child, parts.pop(label, b""), is_stored=is_stored)
            if not isinstance(value, list):  # `__post_init__` may have shortened it
                decoded.unknown = parts
        if decoded.unknown or decoded.frozen:
            self._by_id[id(value)] = self._unstored[id(value)] = decoded
            self.are_present = True
        elif is_stored:
            self._by_id.setdefault(id(value), decoded)
        return decoded

    def encode(self, value: object, row_key: bytes | None) -> bytes:
        """Encode a value with its unknown members, for this row or else as a result. Raises TypeError."""
        return self._encode(value, self._by_row.get(row_key or b""), is_stored=row_key is not None)

    def _encode(self, value: object, replaced: _Decoded | None, *, is_stored: bool) -> bytes:
        origin = self._by_id.get(id(value))
        if origin is None:
            inherits = replaced is not None and type(replaced.value) is type(value)
            origin = replaced if replaced and inherits else _Decoded(value, {}, {})
            if is_stored:
                self._new_classes.add(type(value))
        if is_stored:
            self._unstored.pop(id(origin.value), None)
        if origin.frozen is not None:
            if _encode(value) != origin.frozen[0]:
                raise _would_drop(origin)
            return origin.frozen[1]

        children = _children_of(value) or {}
        former = {} if type(value) in (list, tuple) else origin.children
        parts = {
            label: self._encode(child, former.get(label), is_stored=is_stored)
            for label, child in children.items()
        }
        if not origin.unknown and all(parts[label] == _encode(child) for label, child in children.items()):
            return _encode(value)
        return _join(parts | {label: part for label, part in origin.unknown.items() if label not in parts})

    def check_stored(self) -> None:
        """Raise TypeError if the command may have copied an object without its unknown members."""
        for decoded in self._unstored.values():
            if type(decoded.value) in self._new_classes:
                raise _would_drop(decoded)


def _would_drop(decoded: _Decoded) -> TypeError:
    names = [msgspec.msgpack.decode(each) if isinstance(each, bytes) else each for each in decoded.unknown]
    return TypeError(
        f"a {type(decoded.value).__name__} would lose members that only another version of the code declares"
        f"{f' {names}' if names else ''}; complete the upgrade, or declare them in this version too"
    )


def fingerprint(value: object) -> dict[str, bytes]:
    """Return a digest for each member path in a value, such as `.payment.cents`.

    Two calls count as equal if they agree on the paths that both have, so a member that only one version
    declares makes no difference. The elements of a collection share their paths, so the size depends on the
    types and not on the data. The order of sets and dicts is ignored.
    """
    if (members := _members_of(value)) is not None:
        tag = value.__struct_config__.tag if isinstance(value, msgspec.Struct) else None
        return {"": _digest({"tag": tag})} | {
            f"{tag or ''}.{name}{path}": digest
            for name, member in members.items()
            for path, digest in fingerprint(member).items()
        }
    if not isinstance(value, list | tuple | set | frozenset | dict):
        return {"": b"" if value is msgspec.UNSET else _digest(value)}
    elements = [fingerprint(each) for each in (value.items() if isinstance(value, dict) else value)]
    if not isinstance(value, list | tuple):
        elements.sort(key=lambda each: list(each.values()))
    paths = {"": None} | {path: None for each in elements for path in each}
    return {path: _digest([each.get(path) for each in elements]) for path in paths}


def _digest(value: object) -> bytes:
    return blake2b(_encode(value), digest_size=8).digest()


def _members_of(value: Any) -> dict[str, object] | None:
    """Return the members of a Struct, dataclass, attrs class or NamedTuple by encoded name, else None."""
    if isinstance(value, msgspec.Struct):
        return dict(zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True))
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return dict(value._asdict())
    is_dataclass = dataclasses.is_dataclass(value)
    fields = dataclasses.fields(value) if is_dataclass else getattr(value, "__attrs_attrs__", None)
    return (
        None if fields is None else {each.name: getattr(value, each.name, msgspec.UNSET) for each in fields}
    )


def _children_of(value: object) -> dict[_Label, object] | None:
    """Return the parts of an object with the labels that `_split` gives them. None for a scalar or a set."""
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    members = value if isinstance(value, dict) else _members_of(value)
    if members is None:
        return None
    if isinstance(value, msgspec.Struct):
        config = value.__struct_config__
        if config.tag_field is not None:
            members = {config.tag_field: config.tag} | members
        if config.array_like:
            return dict(enumerate(members.values()))
    return {_encode(name): member for name, member in members.items() if member is not msgspec.UNSET}


def _split(data: bytes) -> dict[_Label, bytes]:
    """Return the encoded parts of a MessagePack array or map. Other values have none."""
    if data and data[0] in _ARRAY_MARKS:
        return dict(enumerate(map(bytes, _split_array(data))))
    if not data or data[0] not in _MAP_MARKS:
        return {}
    # A key may itself be a map, which is not hashable. So read the keys and values as one array.
    header_len = _MAP_MARKS[data[0]]
    count = int.from_bytes(data[1:header_len]) if header_len > 1 else data[0] & 0x0F
    items = list(map(bytes, _split_array(b"\xdd" + (2 * count).to_bytes(4) + data[header_len:])))
    return dict(zip(items[::2], items[1::2], strict=True))


def _join(parts: dict[Any, bytes]) -> bytes:
    """The inverse of `_split`."""
    if 0 in parts:
        return _encode(list(map(msgspec.Raw, parts.values())))
    header = bytes([0x80 | len(parts)]) if len(parts) < 16 else b"\xdf" + len(parts).to_bytes(4)
    return header + b"".join(key + part for key, part in parts.items())


def _paths_in(*values: bytes) -> set[tuple[_Label, ...]]:
    """Return the paths of all nested parts of these encoded values."""
    parts = [each for data in values for each in _split(data).items()]
    return {(label, *path) for label, part in parts for path in [(), *_paths_in(part)]}
