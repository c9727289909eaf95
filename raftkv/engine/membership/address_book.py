"""Keeps the members' addresses, from three sources: the log, the peers' announcements and the settings.

In the log each member has its addresses and the nonce of its data directory, which identifies a node that
asks twice to be admitted. Clients are given these addresses. The initial members' addresses come from the
settings, until the first leader has written them to the log.

Invariant: two members of one membership never have the same address, except that a node may have the address
of the voter that it is replacing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import msgspec

from raftkv.engine.config.addresses import Member
from raftkv.engine.config.settings import EngineConfig
from raftkv.engine.transport.handshake import Address, PeerRefusal
from raftkv.raft.membership import Membership
from raftkv.raft.types import NOBODY


class _StoredAddress(msgspec.Struct, array_like=True):
    """A member's address in the log."""

    host: str
    port: int
    peer_host: str
    peer_port: int
    #: Identifies its data directory; empty if unknown, as for initial members.
    nonce: bytes
    #: See `MemberStatus.replaced_ms`.
    replaced_ms: int = 0


_decoder = msgspec.msgpack.Decoder(_StoredAddress)


def encode_address(member: Member, nonce: bytes, replaced_ms: int = 0) -> bytes:
    """Encode a member's addresses for the membership in the log."""
    return msgspec.msgpack.encode(
        _StoredAddress(member.host, member.port, member.peer_host, member.peer_port, nonce, replaced_ms)
    )


def decode_address(node_id: int, address: bytes) -> Member | None:
    """Decode a member's addresses; None if there are none or they are in a newer format."""
    stored = _decode(address)
    return None if stored is None else Member(node_id, *msgspec.structs.astuple(stored)[:4])


def nonce_in(address: bytes) -> bytes:
    """Return the nonce of a member's encoded address; empty if unknown."""
    stored = _decode(address)
    return b"" if stored is None else stored.nonce


def replaced_ms_in(address: bytes) -> int:
    """Return `MemberStatus.replaced_ms`, given the member's encoded address."""
    stored = _decode(address)
    return 0 if stored is None else stored.replaced_ms


def id_of(nonce: bytes, membership: Membership) -> int:
    """Return the id of the member whose data directory has this nonce, or NOBODY."""
    return next((node_id for node_id, address in membership.addresses if nonce_in(address) == nonce), NOBODY)


def addresses_of(member: Member) -> tuple[Address, Address]:
    """Return a member's addresses for clients and for peers."""
    return (member.host, member.port), (member.peer_host, member.peer_port)


def holders_of(membership: Membership, member: Member) -> dict[int, Address]:
    """Return the other members that use an address of `member`, as node id -> that address."""
    others = (decode_address(*pair) for pair in membership.addresses if pair[0] != member.node_id)
    return {
        other.node_id: address
        for other in others
        if other is not None
        for address in addresses_of(other)
        if address in addresses_of(member)
    }


def addresses_after_move(membership: Membership, moved_member: Member, nonce: bytes) -> dict[int, bytes]:
    """Return the encoded addresses that change, as node id -> address, when `moved_member` gets its new address.

    A member whose address `moved_member` takes gets the old one of `moved_member`. That is right if two nodes have swapped
    their ports. Otherwise the member reports its own address when it runs again.
    """
    old = decode_address(moved_member.node_id, membership.address_of(moved_member.node_id)) or moved_member
    before = addresses_of(old)
    after = addresses_of(moved_member)
    traded = dict(
        zip(
            (each for each in after if each not in before),
            (each for each in before if each not in after),
            strict=False,
        )
    )
    changed = {moved_member.node_id: encode_address(moved_member, nonce)}
    for node_id, address in membership.addresses:
        member = decode_address(node_id, address)
        if node_id == moved_member.node_id or member is None:
            continue
        client, peer = (traded.get(each, each) for each in addresses_of(member))
        if (client, peer) != addresses_of(member):
            changed[node_id] = encode_address(Member(node_id, *client, *peer), nonce_in(address))
    return changed


def _decode(address: bytes) -> _StoredAddress | None:
    try:
        return _decoder.decode(address) if address else None
    except msgspec.DecodeError:
        return None


class AddressBook:
    """The members and their addresses, as this node knows them."""

    def __init__(self, config: EngineConfig, membership: Callable[[], Membership]) -> None:
        """`membership()` returns the current membership."""
        self._config = config
        self._membership = membership
        #: node id -> member. Removed members are kept: they may have to be told of their removal.
        self._known: dict[int, Member] = {}
        #: node id -> peer address that the node announced when it last connected to this one.
        self._heard: dict[int, Address] = {}
        #: node id -> number of failed attempts since then. It selects the address to try next.
        self._failures: Counter[int] = Counter()
        self.node_id = config.node_id
        #: All members whose address is known, sorted by id. Includes this node even if it is not a member.
        self.members: tuple[Member, ...] = ()
        self.refresh()

    def refresh(self) -> None:
        """Update the members from the current membership."""
        membership = self._membership()
        addresses = dict(membership.addresses)
        initial_members = {member.node_id: member for member in self._config.members}
        known = dict(self._known)
        for node_id in sorted(membership.member_ids):
            member = decode_address(node_id, addresses.get(node_id, b"")) or initial_members.get(node_id)
            if member is not None:
                known[node_id] = member
        known[self.node_id] = self._config.member
        self._known = known
        shown = sorted(membership.member_ids | {self.node_id})
        self.members = tuple(known[node_id] for node_id in shown if node_id in known)

    def member(self, node_id: int) -> Member | None:
        """Return a current or former member; None if it is unknown."""
        return self._known.get(node_id)

    def recorded(self, node_id: int) -> Member | None:
        """Return a member with the addresses that the log has for it; None if it has none."""
        return decode_address(node_id, self._membership().address_of(node_id))

    def note_peer_address(self, node_id: int, address: Address) -> None:
        """Record the peer address that a node of this cluster announces."""
        self._heard[node_id] = address
        self._failures[node_id] = 0

    def note_failure(self, node_id: int) -> None:
        """Record that a peer can't be reached at the address that `peer_addresses` returned."""
        self._failures[node_id] += 1

    def peer_addresses(self, peers: frozenset[int]) -> dict[int, Address]:
        """Return the addresses to dial for these peers, and for newer members that this node's log lacks.

        There can be two: the one that the peer announced, and the one in the log. Each can be out of date: a
        joining node replays old memberships, and a peer that moved while this node was down has not
        announced its new address. So after a failure the other one is tried.
        """
        newest_id = self._membership().newest_id
        addresses: dict[int, Address] = {}
        for node_id in sorted(peers.union(each for each in self._heard if each > newest_id) - {self.node_id}):
            member = self._known.get(node_id)
            known = [] if member is None else [(member.peer_host, member.peer_port)]
            if node_id in self._heard:
                known.insert(0, self._heard[node_id])
            if known:
                known = list(dict.fromkeys(known))
                addresses[node_id] = known[self._failures[node_id] % len(known)]
        return addresses

    def unlisted_voters(self) -> list[Member]:
        """Return the voters that this node's setting `members` lacks."""
        listed = {member.peer_address for member in self._config.members}
        voters = self._membership().voters
        return [each for each in self.members if each.node_id in voters and each.peer_address not in listed]

    def unrecorded(self) -> list[Member]:
        """Return the members whose address is not in the log yet."""
        recorded_ids = {node_id for node_id, address in self._membership().addresses if address}
        return [member for member in self.members if member.node_id not in recorded_ids]


def refusal_of(node_id: int, committed: Membership, newest: Membership) -> PeerRefusal | None:
    """Return why a node of this cluster may not connect: it was removed. None if it may.

    An id above all that this node knows passes: the node may have joined without this one knowing yet.
    """
    if node_id == NOBODY:
        return PeerRefusal(f"node {node_id} is not a member")
    if node_id in committed.member_ids or node_id in newest.member_ids or node_id > committed.newest_id:
        return None
    return PeerRefusal(f"node {node_id} was removed from the cluster")
