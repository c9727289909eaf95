"""Translates between the bytes of a connection and the protobuf messages of `raft.proto`. No I/O.

The protobuf classes are built from the dataclasses of the Raft core, because generated code only works with
some versions of protobuf. A field's number is its position in the dataclass, so new fields must come last. A
test compares the result with `raft.proto`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from typing import Any, Final, get_args, get_origin, get_type_hints

import msgspec
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from raftkv.engine.transport.frames import (
    CHALLENGE,
    CHUNK_BYTES_MAX,
    HELLO,
    PING,
    WELCOME,
    Frame,
    FrameReader,
    encode_frame,
    split_messages,
)
from raftkv.engine.transport.handshake import BULK, URGENT, SignedMessage, decode_hello, decode_struct
from raftkv.engine.transport.send_queue import SendQueue
from raftkv.raft.codec import decode, encode
from raftkv.raft.types import Entry, EntryKind, Message, ProtocolError

#: A larger batch is sent in parts. gRPC has one size limit for members and non-members, so it must be low.
#: Small parts also show that a large entry is still arriving; see `health.progress`.
PART_BYTES: Final = CHUNK_BYTES_MAX
ENVELOPE_BYTES_MAX: Final = PART_BYTES + 64

#: The messages of the core, by the name of their field in a `Message`: AppendEntries is "append_entries".
_KINDS: Final = {
    "".join(f"_{char.lower()}" if char.isupper() else char for char in kind.__name__)[1:]: kind
    for kind in get_args(Message)
}
_NAMES: Final = {kind: name for name, kind in _KINDS.items()}
_FIELDS: Final = {kind: get_type_hints(kind) for kind in (Entry, *_NAMES)}


def describe() -> descriptor_pb2.FileDescriptorProto:
    """Return the types of `raft.proto`, as protoc would."""
    file = descriptor_pb2.FileDescriptorProto(name="raft.proto", package="raftkv.v1", syntax="proto3")
    entry_kinds = file.enum_type.add(name="EntryKind")
    for entry_kind in EntryKind:
        entry_kinds.value.add(name=entry_kind.name, number=entry_kind)

    def add(name: str, fields: Mapping[str, Any], oneof: str = "") -> None:
        """The type of a field is a class, the name of a message, or a list of either."""
        message = file.message_type.add(name=name, oneof_decl=[{"name": oneof}] if oneof else [])
        for number, (field_name, kind) in enumerate(fields.items(), 1):
            field = message.field.add(name=field_name, number=number, oneof_index=0 if oneof else None)
            field.label = field.LABEL_OPTIONAL
            if get_origin(kind) is list:
                field.label = field.LABEL_REPEATED
                kind = get_args(kind)[0]
            scalars = {int: field.TYPE_UINT64, bool: field.TYPE_BOOL, bytes: field.TYPE_BYTES}
            field.type = scalars.get(kind, field.TYPE_ENUM if kind is EntryKind else field.TYPE_MESSAGE)
            if kind not in scalars:
                field.type_name = f".{file.package}.{getattr(kind, '__name__', kind)}"

    add(
        "Envelope",
        {"data": bytes, "batch": "Batch", "batch_part": bytes, "last_batch_part": bytes},
        "content",
    )
    add("Batch", {"messages": list["Message"]})
    add("Message", _KINDS, "kind")
    for kind, fields in _FIELDS.items():
        add(kind.__name__, fields)
    return file


_POOL: Final = descriptor_pool.DescriptorPool()
_POOL.Add(describe())
_Envelope: Final[Any] = message_factory.GetMessageClass(_POOL.FindMessageTypeByName("raftkv.v1.Envelope"))
_Batch: Final[Any] = message_factory.GetMessageClass(_POOL.FindMessageTypeByName("raftkv.v1.Batch"))


def _from_protobuf(kind: Any, message: Any) -> Any:
    values = []
    for name, field_type in _FIELDS[kind].items():
        value = getattr(message, name)
        if get_origin(field_type) is list:
            value = [_from_protobuf(get_args(field_type)[0], each) for each in value]
        values.append(value)
    return kind(*values)


class Translator:
    """One end of a connection. It follows the handshake that this end sends, to know what comes after it."""

    def __init__(self, frame_bytes_max: int) -> None:
        self._frame_bytes_max = frame_bytes_max
        self._reader = FrameReader(frame_bytes_max=frame_bytes_max)
        self._is_in_handshake = True
        #: This end has dialed a channel for Raft messages.
        self._sends_messages = False
        #: This end has accepted the other one as a member.
        self._has_welcomed = False
        self._parts = bytearray()

    @property
    def held_bytes(self) -> int:
        """The size of the received parts of an incomplete batch."""
        return len(self._parts)

    def pack(self, data: bytes) -> Iterator[bytes]:
        """Yield the serialized envelopes for at most PART_BYTES that this end has written."""
        while data and self._is_in_handshake:
            frame, rest = self._reader.feed_one(data)
            if frame is not None and frame.kind != CHALLENGE:
                self._is_in_handshake = False
                self._has_welcomed = frame.kind == WELCOME
                if frame.kind == HELLO:
                    hello = decode_hello(decode_struct(SignedMessage, frame.body).payload)
                    self._sends_messages = hello.channel in (URGENT, BULK)
            yield _Envelope(data=data[: len(data) - len(rest)]).SerializeToString()
            data = rest
        if self._sends_messages:
            for frame in self._reader.feed(data):
                if frame.kind == PING:
                    yield _Envelope(data=encode_frame(PING, b"")).SerializeToString()
                else:
                    yield from self._pack_messages(frame)
        elif data:
            yield _Envelope(data=data).SerializeToString()

    def _pack_messages(self, frame: Frame) -> Iterator[bytes]:
        messages = [
            {_NAMES[type(message)]: msgspec.to_builtins(message, builtin_types=[bytes])}
            for message in map(decode, split_messages(frame.body))
        ]
        envelope = _Envelope(batch={"messages": messages})
        if len(whole := envelope.SerializeToString()) <= PART_BYTES:
            yield whole
            return
        whole = envelope.batch.SerializeToString()
        for first in range(0, len(whole), PART_BYTES):
            name = "batch_part" if first + PART_BYTES < len(whole) else "last_batch_part"
            yield _Envelope(**{name: whole[first : first + PART_BYTES]}).SerializeToString()

    def unpack(self, serialized: bytes) -> Iterator[bytes]:
        """Yield the bytes that the other end has written. Raises ProtocolError."""
        try:
            envelope = _Envelope.FromString(serialized)
            content = envelope.WhichOneof("content")
            if content == "data":
                if envelope.data:
                    yield envelope.data
            elif content is None or not self._has_welcomed:
                raise ProtocolError(f"unexpected envelope with {content or 'nothing'} in it")
            elif content == "batch":
                yield from self._unpack_messages(envelope.batch)
            else:
                self._parts += getattr(envelope, content)
                if len(self._parts) > self._frame_bytes_max + PART_BYTES:
                    raise ProtocolError(f"batch longer than the maximum of {self._frame_bytes_max} bytes")
                if content == "last_batch_part":
                    batch = _Batch.FromString(bytes(self._parts))
                    self._parts = bytearray()
                    yield from self._unpack_messages(batch)
        except (DecodeError, struct.error) as error:  # the latter for a number that is too large
            raise ProtocolError(f"invalid envelope: {error}") from None

    def _unpack_messages(self, batch: Any) -> Iterator[bytes]:
        bytes_max = self._frame_bytes_max
        send_queue = SendQueue(
            queue_bytes_max=bytes_max, chunk_bytes=CHUNK_BYTES_MAX, frame_bytes_max=bytes_max
        )
        for message in batch.messages:
            if (name := message.WhichOneof("kind")) is None:
                raise ProtocolError("message of unknown kind")
            encoded = encode(_from_protobuf(_KINDS[name], getattr(message, name)))
            if not send_queue.add(encoded):
                raise ProtocolError(f"batch longer than the maximum of {bytes_max} bytes")
        return iter(send_queue.take, b"")
