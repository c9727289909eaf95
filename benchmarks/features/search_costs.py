"""The cases that show whether the cost of search follows the job. Each has an index of `size` documents."""

import itertools
import os
import random
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial

from benchmarks.features.lab import Lab, Times, best_us
from benchmarks.features.search import in_turns, indexed
from benchmarks.sweep.server import Server
from tests.support.wire import Request

_SHOPS_COUNT = 12
_PRICES_COUNT = 10_000
_WORDS_PER_TEXT = 40
_DIMENSIONS = 384
_SCHEMA = "PREFIX 1 item: SCHEMA body TEXT shop TAG price NUMERIC SORTABLE"

_Item = tuple[int, str, str, int]


class _Texts:
    """Made-up prose with English endings. The frequencies of its words follow Zipf's law."""

    def __init__(self, words_count: int) -> None:
        self._random = random.Random(0)
        syllables = [first + second for first in "bcdfghklmnprstvw" for second in "aeiou"]
        endings = "n", "t", "ts", "ting", "ted"
        self.words = [
            "".join(self._random.choices(syllables, k=3)) + self._random.choice(endings)
            for _ in range(words_count)
        ]
        self._weights = list(itertools.accumulate(1 / (rank + 3) for rank in range(words_count)))

    def make(self, count: int) -> str:
        return " ".join(self._random.choices(self.words, cum_weights=self._weights, k=count))

    def items(self, first: int, count: int) -> list[_Item]:
        return [
            (number, self.make(_WORDS_PER_TEXT), f"s{number % _SHOPS_COUNT}", number * 7919 % _PRICES_COUNT)
            for number in range(first, first + count)
        ]


def _writes(items: list[_Item]) -> list[Request]:
    return [
        ("HSET", f"item:{n}", "body", body, "shop", shop, "price", price) for n, body, shop, price in items
    ]


def _sqlite(lab: Lab, items: list[_Item]) -> sqlite3.Connection:
    database = lab.stack.enter_context(closing(sqlite3.connect(":memory:")))
    database.executescript(
        """CREATE VIRTUAL TABLE texts USING fts5(body, tokenize = porter);
        CREATE TABLE items (id INTEGER PRIMARY KEY, shop TEXT, price INTEGER);
        CREATE INDEX by_shop ON items (shop, price);"""
    )
    _insert(database, items)
    return database


def _insert(database: sqlite3.Connection, items: list[_Item]) -> None:
    with database:
        database.executemany("INSERT INTO texts (rowid, body) VALUES (?, ?)", [item[:2] for item in items])
        database.executemany("INSERT INTO items VALUES (?, ?, ?)", [(n, *rest) for n, _, *rest in items])


def _own_us(work: Callable[[], object]) -> float:
    """Return the best CPU time of `work` in this process."""
    times = []
    for _ in range(5):
        began = time.thread_time()
        work()
        times.append(time.thread_time() - began)
    return min(times) * 1e6


def _ask(server: Server, command: str, query: str, *options: str | bytes | int) -> None:
    (reply,) = server.run((command, "i", query, *options, "DIALECT", 2))
    assert isinstance(reply, list), reply


def unchanged_text(lab: Lab, size: int) -> Times:
    """HINCRBY and EXPIRE of hashes with a text of `size` words, inside and outside the index."""
    texts = _Texts(20_000)
    bodies = [texts.make(size) for _ in range(30)]
    writes = (("HSET", f"{p}:{n}", "body", body) for p in ("item", "plain") for n, body in enumerate(bodies))
    server = indexed(lab, _SCHEMA, writes)
    changes = "HINCRBY {} views 1", "HINCRBY {} price 1", "EXPIRE {} 3600"

    def change(prefix: str) -> None:
        server.load(
            (each.format(f"{prefix}:{n}") for each in changes for n in range(len(bodies))), pipeline=10
        )

    return in_turns(server, partial(change, "item"), partial(change, "plain"), len(changes) * len(bodies))


def pages(lab: Lab, size: int) -> Times:
    """Sorted pages, a fuzzy word and a suffix, with a fixed vocabulary; and as many times ten HGETALLs."""
    items = [*_Texts(500).items(0, size), (size, "aardvark", "s0", 0)]
    server = indexed(lab, _SCHEMA.replace("TAG", "TAG SORTABLE"), _writes(items))
    queries: list[tuple[str | int, ...]] = [
        ("FT.SEARCH", "*", "SORTBY", "price", "LIMIT", 500, 10),
        ("FT.SEARCH", "*", "SORTBY", "shop", "DESC", "LIMIT", 500, 10),
        ("FT.AGGREGATE", "*", "LOAD", "*", "LIMIT", 0, 10),
        ("FT.AGGREGATE", "*", "LOAD", 1, "@body", "SORTBY", 2, "@price", "ASC", "MAX", 10),
        ("FT.SEARCH", "%aardvork%"),
        ("FT.SEARCH", "*rdvark"),
    ]

    def search() -> None:
        for command, query, *options in queries:
            _ask(server, str(command), str(query), *options)

    def get() -> None:
        for _ in queries:
            server.run(*[f"HGETALL item:{number}" for number in range(10)])

    return in_turns(server, search, get, len(queries))


def count(lab: Lab, size: int) -> Times:
    """The number of documents with a tag and a range over half of all, and SQLite with an index on both."""
    items = _Texts(20_000).items(0, size)
    server = indexed(lab, _SCHEMA, _writes(items))
    database = _sqlite(lab, items)
    search = partial(_ask, server, "FT.SEARCH", "@shop:{s1} @price:[0 4999]", "LIMIT", 0, 0)
    statement = "SELECT count(*) FROM items WHERE shop = 's1' AND price BETWEEN 0 AND 4999"
    return Times(best_us(server, search, 1), _own_us(lambda: database.execute(statement).fetchall()))


def ranked(lab: Lab, size: int) -> Times:
    """The ten best matches of six common words joined by `|`, and FTS5."""
    texts = _Texts(20_000)
    items = texts.items(0, size)
    server = indexed(lab, _SCHEMA, _writes(items))
    database = _sqlite(lab, items)
    words = texts.words[10:70:10]
    search = partial(_ask, server, "FT.SEARCH", "|".join(words))
    statement = f"SELECT body FROM texts WHERE texts MATCH '{' OR '.join(words)}' ORDER BY rank LIMIT 10"
    return Times(best_us(server, search, 1), _own_us(lambda: database.execute(statement).fetchall()))


def indexing(lab: Lab, size: int) -> Times:
    """Further documents in pipelines, and the same in FTS5."""
    texts = _Texts(20_000)
    items = texts.items(0, size)
    server = indexed(lab, _SCHEMA, _writes(items))
    database = _sqlite(lab, items)
    added_count = 300
    batches = [texts.items(size + number * added_count, added_count) for number in range(5)]
    own_batches = map(_writes, batches)
    other_batches = iter(batches)
    return Times(
        best_us(server, lambda: server.load(next(own_batches), pipeline=100), added_count),
        _own_us(lambda: _insert(database, next(other_batches))) / added_count,
    )


def _vector_write(number: int) -> Request:
    vector = bytearray(os.urandom(4 * _DIMENSIONS))
    vector[3::4] = b"\x3f" * _DIMENSIONS  # numbers between 0.5 and 2
    return "HSET", number, "time", number, "kind", f"k{number % 10}", "v", bytes(vector)


def _with_vectors(lab: Lab, size: int) -> Server:
    schema = (
        f"SCHEMA time NUMERIC kind TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM {_DIMENSIONS} DISTANCE_METRIC COSINE"
    )
    return indexed(lab, schema, map(_vector_write, range(size)), memory=2 << 30)


def _nearest(server: Server, condition: str) -> None:
    options = "PARAMS", 2, "v", _vector_write(0)[-1], "NOCONTENT"
    _ask(server, "FT.SEARCH", f"({condition})=>[KNN 10 @v $v]", *options)


def filtered_nearest(lab: Lab, size: int) -> Times:
    """KNN with the slowest of a range, a tag and a negation that each pass a tenth, and plain KNN."""
    server = _with_vectors(lab, size)
    conditions = f"@time:[{size * 9 // 10} +inf]", "@kind:{k1}", f"-@time:[0 {size * 9 // 10}]"
    plain = partial(_nearest, server, "*")
    times = [in_turns(server, partial(_nearest, server, each), plain, 1) for each in conditions]
    return max(times, key=lambda each: each.ratio)


def updated_nearest(lab: Lab, size: int) -> Times:
    """KNN after one in a thousand vectors has changed, and without changes."""
    server = _with_vectors(lab, size)
    search = partial(_nearest, server, "*")
    plain_us = best_us(server, search, 1)
    times_us = []
    for _ in range(5):
        server.load(map(_vector_write, random.sample(range(size), 1 + size // 1000)))
        server.settle()
        times_us.append(server.time_us(search))
    return Times(min(times_us), plain_us)
