"""The stored records of a stream besides its entries: counters, groups, consumers and deliveries."""

from __future__ import annotations

import struct
from typing import Final

from msgspec import Struct

from raftkv.server.core.keyspace.pages import pack
from raftkv.server.core.resp.integers import INT64_MAX

ID: Final = struct.Struct(">QQ")
ID_BYTES: Final = ID.size
ZERO_ID: Final = bytes(ID_BYTES)
MAX_ID: Final = b"\xff" * ID_BYTES
#: The `time_ms` of a pending entry that XNACK has released.
RELEASED: Final = -1
#: Sorts deliveries: their time, counted from RELEASED, and their serial number.
TIME_KEY: Final = struct.Struct(">QQ")


class StreamCounters(Struct, array_like=True, omit_defaults=True, gc=False):
    #: The highest id so far, even if its entry was deleted. New entries get higher ids.
    last_id: bytes = ZERO_ID
    #: The highest id that XDEL has deleted. Trimming does not count.
    deleted_id: bytes = ZERO_ID
    added_count: int = 0
    tags_count: int = 0
    serials_count: int = 0
    #: For XADD IDMP: how long messages are remembered, and how many for each producer.
    message_duration_s: int = 100
    messages_max: int = 100
    #: Number of messages that were ever remembered, and of retries that were detected.
    messages_count: int = 0
    duplicates_count: int = 0


class ConsumerGroup(Struct, array_like=True, gc=False):
    name: bytes
    tag: bytes
    #: Entries after this id are new to the group.
    last_id: bytes
    #: Number of entries that were ever added up to `last_id`. None if that is not known.
    read_count: int | None
    #: True if `by_time` has its pending entries. Only groups that use XREADGROUP CLAIM pay for that tree.
    is_sorted_by_time: bool = False

    @property
    def nobody(self) -> Consumer:
        """The placeholder consumer that owns the entries released by XNACK. The group does not list it."""
        return Consumer(b"", self.tag + pack(0), 0)


class Consumer(Struct, array_like=True, gc=False):
    name: bytes
    tag: bytes
    #: When it last asked for entries, and when it last got some (-1: never).
    seen_ms: int
    active_ms: int = -1


class Delivery(Struct, array_like=True, gc=False):
    """The state of an entry that a consumer has received and not acknowledged."""

    consumer_name: bytes
    consumer_tag: bytes
    time_ms: int
    count: int
    #: Orders the deliveries of one millisecond. `Stream.deliver` sets it.
    serial: int = 0

    def idle_ms(self, now_ms: int) -> int:
        """Return the milliseconds since this pending entry was delivered, or INT64_MAX if XNACK released it.

        The result is 0 if the delivery time is after `now_ms`, which can happen in a restored stream.
        """
        return INT64_MAX if self.time_ms == RELEASED else max(0, now_ms - self.time_ms)

    def time_key(self, entry_id: bytes) -> bytes:
        return TIME_KEY.pack(self.time_ms - RELEASED, self.serial) + entry_id
