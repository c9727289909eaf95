"""The requests that the nodes of different shards send each other, and their answers, as MessagePack."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from msgspec import DecodeError, Struct, msgpack

from raftkv.engine.transport.handshake import Address
from raftkv.server.sharding.state.handover import Receipt
from raftkv.server.sharding.state.map import ShardReport
from raftkv.server.sharding.state.pieces import Piece
from raftkv.server.sharding.state.shared import ChangeOutcome, SharedCopy
from raftkv.server.sharding.state.table import ListedShard, SharedVersion, SlotTable

#: Term, leader, revision of the table, and version of the shared rows. A report is news if one has changed.
Stamp = tuple[int, int, int, SharedVersion | None]


class AskReport(Struct, array_like=True, tag=True):
    """Answered with `Reports`, once the node's stamp differs from `seen`, or after a second."""

    #: None in the first request to a node. It then also passes on its reports of all other shards.
    seen: Stamp | None
    #: In a request to shard 1: its id in the sender's list, if that has one.
    first_id: bytes = b""
    #: The report of shard 1, if its leader asks a shard that has an outdated list.
    first: ShardReport | None = None
    #: The sender's table, in its first request and after a change. The addressee may not know the sender.
    witness: SlotTable | None = None
    #: In a request to shard 1: True if none of its nodes has answered for some seconds.
    has_lost_first: bool = False


class AskRegistration(Struct, array_like=True, tag=True):
    """Asks shard 1 to register a shard with these nodes. Answered with `Registered`."""

    shard: ListedShard
    #: The digest of the sender's setting `requirepass`. Empty if it has none.
    password_digest: bytes


class Change(Struct, array_like=True, tag=True):
    """Asks shard 1 to change users or settings.

    Answered with `ChangeOutcome`, or with `RequestRefused` if nothing was done.
    """

    #: The sender's number, and the id of shard 1.
    shard: int
    cluster_id: bytes
    #: The client's `Session.context`, and its user as the sender has stored it.
    context: int
    user_name: bytes
    user_row: bytes | None
    command: list[bytes]


class AskCopy(Struct, array_like=True, tag=True):
    """Asks shard 1 for the shared rows. Answered with `SharedCopy`."""

    shard: int
    is_first: bool


class Transfer(Struct, array_like=True, tag=True):
    """Answered with `Taken`."""

    source_cluster_id: bytes
    target_cluster_id: bytes
    cluster_version: int
    #: True if the source has released the slots. The target must not refuse the piece then.
    is_released: bool
    piece: Piece
    #: The source's version of the shared rows. The target must not lag behind it.
    shared: SharedVersion | None


class Published(Struct, array_like=True, tag=True):
    """Messages of PUBLISH for the subscribers of one node. Answered with `Accepted`."""

    #: Both are the id of a Raft group, and a node's id in it.
    source: tuple[bytes, int]
    target: tuple[bytes, int]
    #: The first is new at each start of the source, and the second rises with each of its requests.
    run_id: bytes
    seq: int
    #: Each is a channel and a text.
    messages: list[tuple[bytes, bytes]]


class Reports(Struct, array_like=True, tag=True):
    #: Both are None if the node has no leader.
    stamp: Stamp | None
    own: ShardReport | None
    others: list[ShardReport]
    #: The node's table with the ids in its list, if the request had a witness or the stamp has changed.
    witness: SlotTable | None = None


class Registered(Struct, array_like=True, tag=True):
    """The list has the shard."""


class Taken(Struct, array_like=True, tag=True):
    receipt: Receipt
    #: The target's log time.
    time_ms: int


class Accepted(Struct, array_like=True, tag=True):
    """The node has queued the messages, or counted them as dropped."""


class RequestRefused(Struct, array_like=True, tag=True):
    """Repeating the request would not help."""

    reason: str


class RequestFailed(Struct, array_like=True, tag=True):
    """The request may succeed later, or at another node. This also stands for a missing answer."""

    reason: str


Request = Published | AskReport | AskRegistration | Change | AskCopy | Transfer
Answer = Accepted | Reports | Registered | ChangeOutcome | SharedCopy | Taken | RequestRefused | RequestFailed
OnAnswer = Callable[[Answer], None]

encode: Final = msgpack.Encoder().encode
#: Raises DecodeError.
decode_request: Final[Callable[[bytes], Request]] = msgpack.Decoder(Request).decode
_decode_answer: Final[Callable[[bytes], Answer]] = msgpack.Decoder(Answer).decode


def decode_answer(data: bytes) -> Answer:
    try:
        return _decode_answer(data)
    except DecodeError as error:
        return RequestFailed(f"its answer is invalid: {error}")


class Links(Protocol):
    """A node's connections to other shards. Callbacks run in a later turn of the event loop."""

    def serve(self, on_request: Callable[[Request, OnAnswer], None]) -> None:
        """Accept requests from now on. `on_request` must answer each of them once."""

    def ask(
        self, name: str, address: Address, request: Request, timeout_ms: int, on_answer: OnAnswer
    ) -> None:
        """Send a request over the link with this name, which must not wait for another answer."""

    def drop(self, name: str) -> None:
        """Close the link with this name, if there is one. It must not wait for an answer."""
