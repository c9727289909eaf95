"""Maps each database to its place: the database number in the keys of its rows.

A database's place is its own number until SWAPDB swaps it with another one. A swap changes four rows at
most, however many keys there are.

Invariant: `_moved` equals the `places` rows. A database at the place of its own number has no such row.
"""

from __future__ import annotations

from typing import Final

from raftkv.engine.storage.overlay import WriteBatch
from raftkv.server.keyspace import layout

#: Number of databases (the default of redis `databases`).
DATABASE_COUNT: Final = 16


class DatabaseMap:
    """The places of all databases of one group."""

    __slots__ = ("_moved", "_rows")

    def __init__(self, pending: WriteBatch) -> None:
        self._rows = pending
        #: Places of the databases whose place is not their own number.
        self._moved: dict[int, int] = {}
        self.reload()

    def of(self, database: int) -> int:
        return self._moved.get(database, database)

    def database_at(self, place: int) -> int:
        """Return the database that is stored at a place."""
        for database, moved_to in self._moved.items():
            if moved_to == place:
                return database
        return place

    def swap(self, first: int, second: int) -> None:
        place_of_first = self.of(first)
        place_of_second = self.of(second)
        self._put(first, place_of_second)
        self._put(second, place_of_first)

    def reload(self) -> None:
        """Read the `places` rows again, after something other than `swap` changed them."""
        first = bytes((layout.PLACES,))
        end = bytes((layout.PLACES + 1,))
        self._moved = {row_key[1]: row[0] for row_key, row in self._rows.scan(first, end)}

    def _put(self, database: int, place: int) -> None:
        row_key = layout.place_row(database)
        if place == database:
            self._rows.put(row_key, None)
            self._moved.pop(database, None)
        else:
            self._rows.put(row_key, bytes((place,)))
            self._moved[database] = place
