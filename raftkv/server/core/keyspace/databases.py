"""Maps each database that clients select to a physical database: the number in the keys of its rows.

The two numbers are equal until SWAPDB swaps two databases. A swap changes four rows at most, however many
keys there are.

Invariant: `_moved` equals the `db map` rows. A database that maps to itself has no such row.
"""

from __future__ import annotations

from typing import Final

from raftkv.engine.storage.overlay import WriteBatch
from raftkv.server.core.keyspace import layout

#: Number of databases (the default of redis `databases`).
DATABASE_COUNT: Final = 16


class DatabaseMap:
    """Maps the database numbers that clients select to the physical numbers in row keys, for SWAPDB."""

    __slots__ = ("_moved", "_rows")

    def __init__(self, pending: WriteBatch) -> None:
        self._rows = pending
        #: Database -> physical database, where the two differ.
        self._moved: dict[int, int] = {}
        self.reload()

    def of(self, database: int) -> int:
        return self._moved.get(database, database)

    def database_at(self, physical_db: int) -> int:
        """Return the number by which clients select the database that is stored as `physical_db`."""
        for database, moved_to in self._moved.items():
            if moved_to == physical_db:
                return database
        return physical_db

    def swap(self, first: int, second: int) -> None:
        physical_of_first = self.of(first)
        physical_of_second = self.of(second)
        self._put(first, physical_of_second)
        self._put(second, physical_of_first)

    def reload(self) -> None:
        """Read the mapping from storage again, after something other than `swap` has changed it."""
        first = bytes((layout.DB_MAP,))
        end = bytes((layout.DB_MAP + 1,))
        self._moved = {row_key[1]: row[0] for row_key, row in self._rows.scan(first, end)}

    def _put(self, database: int, physical_db: int) -> None:
        row_key = layout.db_map_row(database)
        if physical_db == database:
            self._rows.put(row_key, None)
            self._moved.pop(database, None)
        else:
            self._rows.put(row_key, bytes((physical_db,)))
            self._moved[database] = physical_db
