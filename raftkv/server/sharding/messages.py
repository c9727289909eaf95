"""The requests that the nodes of different shards send each other, and their answers, as MessagePack."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from msgspec import DecodeError, Struct, msgpack

from raftkv.engine.transport.handshake import Address, RefusalCode
from raftkv.server.sharding.state.chunks import Chunk
from raftkv.server.sharding.state.map import ShardReport
from raftkv.server.sharding.state.migration import Receipt
from raftkv.server.sharding.state.shared import ChangeOutcome, SharedCopy
from raftkv.server.sharding.state.table import ListedShard, SharedVersion, SlotTable

#: The version of a shard's report: its term, leader id, slot table revision, and version of the users and
#: settings. When any of these changes, the report is sent at once.
Stamp = tuple[int, int, int, SharedVersion | None]


class AskReport(Struct, array_like=True, tag=True):
    """A long poll for another shard's members and slot table.

    Answered with `Reports` once the version of that shard's report differs from `seen`, or after a second.
    """

    #: The version of the last report received. None in the first request to a node, which then also passes on
    #: its reports of all other shards.
    seen: Stamp | None
    #: In a request to shard 1: the cluster id that the sender has listed for shard 1, if any.
    first_id: bytes = b""
    #: The report of shard 1, if its leader asks a shard that has an outdated list.
    first: ShardReport | None = None
    #: The sender's slot table, in its first request and after a change. It lets the addressee notice that it
    #: is outdated, even if it does not know the sender.
    witness: SlotTable | None = None
    #: In a request to shard 1: True if none of its nodes has answered for some seconds.
    has_lost_first: bool = False


class AskRegistration(Struct, array_like=True, tag=True):
    """Asks shard 1 to register a shard with these nodes. Answered with `Registered`."""

    shard: ListedShard
    #: The digests of the passwords in the sender's setting `requirepass`. Empty if it has none.
    password_digests: list[bytes]


class Change(Struct, array_like=True, tag=True):
    """Asks shard 1 to change users or settings.

    Answered with `ChangeOutcome`, or with `RequestRefused` if nothing was done.
    """

    #: The number of the sender's shard.
    shard: int
    #: The cluster id that the sender expects shard 1 to have.
    cluster_id: bytes
    #: The client's `Session.context`, and its user as the sender has stored it.
    context: int
    user_name: bytes
    user_row: bytes | None
    command: list[bytes]


class AskCopy(Struct, array_like=True, tag=True):
    """Asks shard 1 for a copy of the users and cluster settings. Answered with `SharedCopy`."""

    shard: int
    is_first: bool


class Transfer(Struct, array_like=True, tag=True):
    """Carries one batch of rows of a slot move to the target shard. Answered with `Taken`."""

    source_cluster_id: bytes
    target_cluster_id: bytes
    cluster_version: int
    #: True if the source has stopped serving the slots. The target must not refuse the piece then.
    is_released: bool
    chunk: Chunk
    #: The source's version of the users and cluster settings. The target must not lag behind it.
    shared: SharedVersion | None


class Published(Struct, array_like=True, tag=True):
    """Messages of PUBLISH for the subscribers of one node. Answered with `Accepted`."""

    #: The sending and the receiving node, each as the id of its Raft group and its node id.
    source: tuple[bytes, int]
    target: tuple[bytes, int]
    #: Random bytes that are new at each start of the sending node.
    run_id: bytes
    #: Rises with each request of the sending node.
    seq: int
    #: Each is a channel and a text.
    messages: list[tuple[bytes, bytes]]


class Reports(Struct, array_like=True, tag=True):
    """The answer to `AskReport`: the state of the answering node's shard.

    A node that has seen no report yet also gets the known reports of the other shards.
    """

    #: The version of the report `own`. Both are None if the answering node has no leader or no slot table.
    stamp: Stamp | None
    own: ShardReport | None
    others: list[ShardReport]
    #: The answering node's slot table, so that the asking shard can notice that it is outdated. Only sent if
    #: the request had a table too, or `stamp` has changed.
    witness: SlotTable | None = None


class Registered(Struct, array_like=True, tag=True):
    """The answer to `AskRegistration`: shard 1 has stored the shard in the list of shards."""


class Taken(Struct, array_like=True, tag=True):
    """The answer to `Transfer`: tells the source how far the target's copy of the slots has come."""

    receipt: Receipt
    #: The target shard's current time, with which the source detects clocks that differ.
    time_ms: int


class Accepted(Struct, array_like=True, tag=True):
    """The answer to `Published`: the node has queued the messages, or counted them as dropped."""


class RequestRefused(Struct, array_like=True, tag=True):
    """The answer of a shard that has rejected a request, and would reject an immediate retry too."""

    reason: str


class RequestFailed(Struct, array_like=True, tag=True):
    """The answer to a request that has failed, but may succeed later or at another node.

    It also stands for a missing answer, so the request may have had an effect.
    """

    reason: str
    #: The code with which the node has refused the connection, if it has.
    code: RefusalCode = RefusalCode.OTHER


Request = Published | AskReport | AskRegistration | Change | AskCopy | Transfer
Answer = Accepted | Reports | Registered | ChangeOutcome | SharedCopy | Taken | RequestRefused | RequestFailed
OnAnswer = Callable[[Answer], None]
#: Precedes each request: the id of the sender's Raft group, and the sender's peer address.
Sender = tuple[bytes, Address]
OnRequest = Callable[[Sender, Request, OnAnswer], None]

encode: Final = msgpack.Encoder().encode
#: Raises DecodeError.
decode_request: Final = msgpack.Decoder(tuple[Sender, Request]).decode
_decode_answer: Final[Callable[[bytes], Answer]] = msgpack.Decoder(Answer).decode


def decode_answer(data: bytes) -> Answer:
    try:
        return _decode_answer(data)
    except DecodeError as error:
        return RequestFailed(f"its answer is invalid: {error}")


class Links(Protocol):
    """A node's connections to other shards. Callbacks run in a later turn of the event loop."""

    def serve(self, on_request: OnRequest) -> None:
        """Begin to accept requests from other shards.

        `on_request` must call its callback exactly once, with the answer.
        """

    def ask(
        self, name: str, address: Address, request: Request, timeout_ms: int, on_answer: OnAnswer
    ) -> None:
        """Send `request` to the peer `address`, and call `on_answer` with the answer or `RequestFailed`.

        `name` selects a reusable connection, which must have no other request pending.
        """

    def drop(self, name: str) -> None:
        """Close the connection called `name`, if there is one. It must have no request pending."""
