"""The handshake of peer connections: its messages, authentication, and who is accepted. No I/O.

    dialer                                       listener
    preamble                              ->
                                          <-     preamble, CHALLENGE
    HELLO, or QUESTION                    ->
                                          <-     WELCOME, or ANSWER, or REFUSAL and the end
    messages, after a WELCOME             ->

These formats are frozen: nodes of all later releases must be able to complete a handshake. Every body is a
msgpack array of the fields of the class with the same name. A release can add fields at the end, which older
nodes ignore. The protocol after the handshake may change: both sides use the highest version that both know.

The frames after the CHALLENGE contain a `SignedMessage`, with proofs that the sender knows a
`cluster_secret`:

    proof      HMAC-SHA256(secret, SHA-256(side, length of CHALLENGE u32, CHALLENGE, D, T, kind u8, payload))

    side       "dial" or "answer", so that a proof can't be sent back to its author
    CHALLENGE  its body, which has 32 random bytes of the listener, so that no proof can be replayed
    D          32 random bytes of the dialer, for the same reason
    T          zeros; with TLS, the SHA-256 of the listener's certificate, so that no handshake can be relayed
    kind       of the frame
    payload    the fields

A node without `cluster_secret` sends a proof of zeros and accepts such proofs. A dialer without a valid proof
learns nothing about the cluster, and an answer without one is ignored.
"""

from __future__ import annotations

import hmac
import re
import struct
from collections.abc import Callable
from dataclasses import astuple, dataclass
from enum import IntEnum
from hashlib import sha256
from secrets import token_bytes
from types import UnionType
from typing import Annotated, Any, Final, TypeVar, overload

import msgspec
from msgspec import Meta

from raftkv.engine.status import NO_PORTS, ZONE_PATTERN, ClientPorts
from raftkv.engine.transport.certificates import PeerTls
from raftkv.engine.transport.frames import Buffer, encode_frame
from raftkv.engine.transport.resolver import HostMove
from raftkv.raft.types import ProtocolError

#: The lowest and highest version of the peer protocol that this release supports.
VERSIONS: Final = (7, 7)
CLUSTER_ID_BYTES: Final = 16
RUN_ID_BYTES: Final = 8
_RANDOM_BYTES: Final = 32
#: Longer reasons are truncated.
REASON_CHARS_MAX: Final = 300
#: Longer than any host name (253 characters) and any address.
HOST_BYTES_MAX: Final = 255

#: The kinds of questions. An empty node asks the listed nodes whether they have a cluster
#: (`membership.bootstrap`).
BOOTSTRAP: Final = 1
#: A node asks to join, or is invited (`membership.admission`). A member reports its address (`moves`).
ADMISSION: Final = 2
INVITE: Final = 3
MOVED: Final = 4
#: The leader compares the data of all replicas (`health.corruption_check`).
DIGEST: Final = 5
#: A node collects the status of all nodes, to show that of the cluster.
REPORT: Final = 6
#: A member asks the leader whether it may stop (`membership.drain`).
DRAIN: Final = 7
#: Which data directory is at this address? The answer is its nonce (`membership.admission`).
DIRECTORY: Final = 8
#: After the answer, the connection belongs to the application (`rpc`).
CALL: Final = 64
REQUEST_KIND_MAX: Final = 255

#: Host and port.
Address = tuple[str, int]

_U16 = Annotated[int, Meta(ge=0, le=0xFFFF)]
_U32 = Annotated[int, Meta(ge=0, le=0xFFFF_FFFF)]
_Random = Annotated[bytes, Meta(min_length=_RANDOM_BYTES, max_length=_RANDOM_BYTES)]
_ClusterId = Annotated[bytes, Meta(min_length=CLUSTER_ID_BYTES, max_length=CLUSTER_ID_BYTES)]
_RunId = Annotated[bytes, Meta(min_length=RUN_ID_BYTES, max_length=RUN_ID_BYTES)]
#: Restricted because it appears in logs and replies.
_Release = Annotated[str, Meta(pattern=r"\A[0-9A-Za-z.+_-]{0,40}\Z")]


class Channel(IntEnum):
    """What a connection carries. With separate channels, large transfers don't delay heartbeats."""

    URGENT = 1
    BULK = 2
    #: Frames of snapshot transfers. They mustn't delay entries either.
    SNAPSHOT = 3
    #: Published messages.
    PUBSUB = 4
    #: `Busy` messages. The watchdog process dials this channel.
    BUSY = 5


URGENT = Channel.URGENT
BULK = Channel.BULK
SNAPSHOT = Channel.SNAPSHOT
BUSY = Channel.BUSY
PUBSUB = Channel.PUBSUB


class Refused(Exception):
    """The connection can't be used. `refusal` is set if the other node itself refused it."""

    def __init__(self, reason: str, refusal: PeerRefusal | None = None) -> None:
        super().__init__(reason)
        self.refusal = refusal


class RefusalCode(IntEnum):
    """The machine-readable part of a refusal."""

    #: No further meaning. Unknown codes of later releases are read as this one.
    OTHER = 0
    #: The node that asks has reached its own process. Only sent in reply to a QUESTION.
    ITSELF = 3
    #: Another process with the dialer's id is answering (`duplicates`).
    DUPLICATE = 4
    #: No other process with the dialer's id is answering. Only sent in reply to a probe.
    VACANT = 5
    #: The same, from a node that has a leader.
    VACANT_WITH_LEADER = 6
    #: The application does not accept calls, or not yet (`rpc`).
    NO_CALLERS = 7

    @classmethod
    def _missing_(cls, value: object) -> RefusalCode | None:
        return cls.OTHER if isinstance(value, int) else None


class Challenge(msgspec.Struct, frozen=True, array_like=True):
    """The listener's first frame."""

    random: _Random
    versions: tuple[_U16, _U16]


class Endpoint(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a running node. The body of a WELCOME describes the listener."""

    node_id: _U32
    cluster_id: _ClusterId
    #: Random for every start of the process, to recognize that a peer was restarted.
    run_id: _RunId
    #: The newest cluster version that the node can apply.
    cluster_version: _U16 = 1
    #: The version of the program, such as "0.1.0".
    release: _Release = ""
    #: Encoded as a map, so that a release can add ports.
    ports: ClientPorts = NO_PORTS
    #: The bytes of memory that the node may use. 0 if it does not say.
    memory: Annotated[int, Meta(ge=0)] = 0
    #: The node's availability zone. "" if it does not say.
    zone: Annotated[str, Meta(pattern=ZONE_PATTERN)] = ""


Origin = tuple[tuple[_U32, Address], ...]


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """A member connects to another one."""

    channel: Channel
    sender: Endpoint
    #: The node that the dialer expects at this address.
    to: _U32
    #: Where the dialer listens for peers. None if it doesn't say.
    address: Address | None = None
    versions: tuple[_U16, _U16] = VERSIONS
    #: True if the dialer uses plain text only because its attempt with TLS was answered in plain text.
    has_tried_tls: bool = False
    #: See `Resolver.recent_moves`.
    moves: tuple[HostMove, ...] = ()
    #: The address that was dialed. An outdated name can lead to a node with another one.
    dialed: Address | None = None
    #: True if the dialer was rejected as a duplicate, and only asks whether it still is one.
    is_probe: bool = False
    #: The members' ids and peer addresses at the dialer's admission. They reveal clones (`membership.peers`).
    origin: Origin = ()


class PeerRequest(msgspec.Struct, frozen=True, array_like=True):
    """A question from a node that needn't be a member. The answer is bytes."""

    kind: Annotated[int, Meta(ge=0, le=REQUEST_KIND_MAX)]
    body: bytes
    #: The `run_id` of the node that asks.
    run_id: _RunId
    versions: tuple[_U16, _U16] = VERSIONS
    #: As in `Hello`.
    has_tried_tls: bool = False
    #: None unless a member of a cluster asks.
    sender: Endpoint | None = None


class PeerRefusal(msgspec.Struct, frozen=True, array_like=True):
    """Why a listener refuses a connection: a text for the log, and a code for the program."""

    reason: str
    code: RefusalCode = RefusalCode.OTHER


#: Returns why a node of this cluster is refused, None if it is accepted.
CheckPeer = Callable[[Hello], PeerRefusal | None]

#: Encodes any of the classes above.
encode_struct: Final = msgspec.msgpack.encode
_Struct = TypeVar("_Struct")


@overload
def decode_struct(kind: type[_Struct], payload: Buffer) -> _Struct: ...
@overload
def decode_struct(kind: UnionType, payload: Buffer) -> Any: ...
def decode_struct(kind: Any, payload: Buffer) -> Any:
    """Decode msgpack as the class `kind`, such as `PeerRequest`, or a union of classes. Raises ProtocolError."""
    try:
        return msgspec.msgpack.decode(payload, type=kind)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        class_name = "Answer" if isinstance(kind, UnionType) else kind.__name__
        name = re.sub(r"\B(?=[A-Z])", " ", class_name).lower()
        raise ProtocolError(f"invalid {name}: {error}") from None


def new_challenge() -> bytes:
    """Return the body of a new, random CHALLENGE."""
    return encode_struct(Challenge(token_bytes(_RANDOM_BYTES), VERSIONS))


def decode_hello(payload: Buffer) -> Hello:
    """Decode a HELLO. Raises ProtocolError."""
    hello = decode_struct(Hello, payload)
    if hello.address is not None:
        check_addresses(hello.address)
    if not all(0 <= port <= 0xFFFF for port in astuple(hello.sender.ports)):
        raise ProtocolError(f"invalid hello: {hello.sender.ports}")
    return hello


def check_addresses(*addresses: Address) -> None:
    """Raise ProtocolError for an invalid address. Addresses are resolved, and written to logs and files."""
    for host, port in addresses:
        is_host = host.isprintable() and " " not in host and 0 < len(host.encode()) <= HOST_BYTES_MAX
        if not is_host or not 0 < port <= 0xFFFF:
            raise ProtocolError(f"invalid address: host {host[:80]!r}, port {port}")


def decode_refusal(payload: Buffer) -> PeerRefusal:
    """Decode a REFUSAL, and make its reason short and printable for logs. Raises ProtocolError."""
    refusal = decode_struct(PeerRefusal, payload)
    return PeerRefusal(printable_reason(refusal.reason), refusal.code)


def printable_reason(reason: str) -> str:
    """Make a reason from another node short and printable for logs."""
    return "".join(char if char.isprintable() else "?" for char in reason[:REASON_CHARS_MAX])


def common_version(theirs: tuple[int, int]) -> int:
    """Return the highest protocol version in both VERSIONS and the peer's (lowest, highest).

    Raises ProtocolError if the two ranges do not overlap.
    """
    version = min(VERSIONS[1], theirs[1])
    if version < max(VERSIONS[0], theirs[0]):
        raise ProtocolError(
            f"the peer supports versions {theirs[0]} to {theirs[1]} of the peer protocol,"
            f" this node {VERSIONS[0]} to {VERSIONS[1]}"
        )
    return version


# -- proofs ---------------------------------------------------------------------------------

#: Stands for the absence of a cluster_secret.
NO_SECRET: Final = b""
SECRETS_MAX: Final = 4
_NO_PROOF: Final = bytes(32)
_NO_TLS: Final = bytes(32)
#: Values of `side` in a proof.
_DIALER: Final = b"dial"
_LISTENER: Final = b"answer"


class SignedMessage(msgspec.Struct, frozen=True, array_like=True):
    """The fields of a frame with the sender's proofs."""

    #: The fields of a HELLO, QUESTION, WELCOME or REFUSAL; the bytes of an ANSWER.
    payload: bytes
    #: The dialer sends a proof for each of its secrets, the listener one for the secret that both know.
    proofs: Annotated[list[bytes], Meta(max_length=SECRETS_MAX)]
    #: D in the module's docstring. Only set by the dialer.
    random: bytes = b""


@dataclass(slots=True)
class Keyring:
    """What a node currently uses to authenticate its peers."""

    #: The accepted cluster_secrets, the preferred one first.
    secrets: tuple[bytes, ...] = (NO_SECRET,)
    #: None if `tls_cluster` is "no".
    tls: PeerTls | None = None


class Authenticator:
    """One side of a handshake: signs its own messages, and verifies those of the other side."""

    def __init__(
        self, keyring: Keyring, challenge: bytes, *, is_dialer: bool, certificate: bytes = b""
    ) -> None:
        """`challenge` is the body of the CHALLENGE. `certificate` is the listener's, if TLS is used."""
        #: The secret that the other side has proved to know. None if it has proved nothing.
        self.secret: bytes | None = None
        self._keyring = keyring
        self._challenge = struct.pack(">I", len(challenge)) + challenge
        self._random = token_bytes(_RANDOM_BYTES) if is_dialer else b""
        self._is_dialer = is_dialer
        self._binding = sha256(certificate).digest() if certificate else _NO_TLS

    def write(self, kind: int, payload: bytes) -> bytes:
        """Return a complete frame of this kind, with `payload` and this side's proofs."""
        if self._is_dialer:
            side = _DIALER
            secrets = self._keyring.secrets
        else:
            side = _LISTENER
            secrets = () if self.secret is None else (self.secret,)
        digest = self._digest(side, kind, payload)
        proofs = [_proof(secret, digest) for secret in secrets]
        signed = SignedMessage(payload, proofs, self._random if self._is_dialer else b"")
        return encode_frame(kind, encode_struct(signed))

    def read(self, kind: int, body: Buffer) -> bytes | None:
        """Return the payload of a frame's body, or None if it proves none of this node's secrets.

        Sets `secret` on success. Raises ProtocolError if the body is malformed.
        """
        signed = decode_struct(SignedMessage, body)
        if not self._is_dialer:
            if len(signed.random) != _RANDOM_BYTES:
                raise ProtocolError(f"handshake with {len(signed.random)} random bytes")
            self._random = signed.random
        # Hash the fields once, not for each secret: an unauthenticated sender can make them long.
        digest = self._digest(_LISTENER if self._is_dialer else _DIALER, kind, signed.payload)
        for secret in self._keyring.secrets:
            proof = _proof(secret, digest)
            if any(hmac.compare_digest(proof, each) for each in signed.proofs):
                self.secret = secret
                return signed.payload
        return None

    def _digest(self, side: bytes, kind: int, payload: bytes) -> bytes:
        parts = side, self._challenge, self._random, self._binding, bytes((kind,)), payload
        return sha256(b"".join(parts)).digest()


def _proof(secret: bytes, digest: bytes) -> bytes:
    return _NO_PROOF if secret == NO_SECRET else hmac.digest(secret, digest, "sha256")


# -- which peers are accepted ---------------------------------------------------------------


def reason_to_refuse(hello: Hello, own: Endpoint, check_peer: CheckPeer) -> PeerRefusal | None:
    """Return why the listener `own` refuses this dialer, None if it accepts it.

    `check_peer` is called last: its answer, for example that the node was removed, only makes sense for a
    dialer of this cluster that has reached the right node.
    """
    sender = hello.sender
    if sender.run_id == own.run_id:
        reason = f"the node has connected to itself; unless it replaces node {hello.to}, check that address"
    elif sender.cluster_id != own.cluster_id:
        # Don't reveal this cluster's id: without cluster_secret, anybody can get this answer.
        reason = f"node {own.node_id} belongs to another cluster than {sender.cluster_id.hex()}"
    elif hello.to != own.node_id:
        reason = f"this is node {own.node_id}, not node {hello.to}: a replacement, or a wrong address"
    elif sender.node_id == own.node_id:
        reason = f"another node with the id {own.node_id} is running"
    else:
        return check_peer(hello)
    return PeerRefusal(reason)


def reason_to_disconnect(listener: Endpoint, hello: Hello) -> str | None:
    """Return why the dialer rejects the listener that accepted it, None if it is the right one."""
    if listener.cluster_id != hello.sender.cluster_id:
        return f"the listener belongs to cluster {listener.cluster_id.hex()}"
    if listener.node_id != hello.to:
        return f"the listener is node {listener.node_id}"
    return None
