"""The payload of a log entry: a batch of commands, encoded as MessagePack."""

from __future__ import annotations

from typing import Final

import msgspec

#: Precedes a submitted command that the leader replaces by its effects, such as a script. It is never logged.
REHEARSED: Final = b"\x00rehearsed"

#: Memory of a parsed argument besides its bytes.
ARG_MEMORY_BYTES: Final = 56


def memory_of(args: list[bytes]) -> int:
    """Return the memory that a parsed request takes."""
    return sum(map(len, args)) + ARG_MEMORY_BYTES * len(args)


class Origin(msgspec.Struct, array_like=True):
    """Identifies the batch that a run came from, if a follower forwarded it to the leader."""

    #: The follower whose clients wait for the replies.
    node_id: int
    #: Changes when the follower's process restarts.
    life: int
    #: Sequence number of the batch among those that this process forwarded in the entry's term, from 1.
    number: int


class Run(msgspec.Struct, array_like=True):
    """Consecutive commands of one database and one user."""

    #: The database, plus `STAMP_UNIT` times the stamp of the clients' user; see `commands.users.registry`.
    db: int
    commands: list[list[bytes]]
    #: None if the commands came from the leader's own clients.
    origin: Origin | None = None


class Batch(msgspec.Struct, array_like=True):
    """One entry: the commands that the leader gathered for it, in the order in which they are applied."""

    #: Time of the leader's log clock, in milliseconds of the Unix epoch.
    time_ms: int
    runs: list[Run]


class CorruptEntry(Exception):
    """An entry's payload can't be decoded as a batch."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Batch)


def encode_batch(batch: Batch) -> bytes:
    return _encoder.encode(batch)


def decode_batch(payload: bytes) -> Batch:
    """Return the batch in an entry's payload. Raises CorruptEntry."""
    try:
        return _decoder.decode(payload)
    except msgspec.DecodeError as error:
        raise CorruptEntry(str(error)) from None
