"""Random writes and queries, and a brute-force model that says what each query must return.

The model is built from the replies of KEYS, HGETALL and JSON.GET, and shares no code with the product.
"""

import json
import math
import struct
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

_TAGS = ["red", "Green", "blue sky", "a-b", "é", "r" * 200, "r" * 200 + "x"]
#: Each word, and those that a search for it finds through their stem.
_WORDS = {
    "run": "run running",
    "running": "run running",
    "cat": "cat cats",
    "cats": "cat cats",
    "dog": "dog dogs",
    "door": "door",
}
_VECTOR = "VECTOR FLAT 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2"
#: By key prefix.
SCHEMAS = {
    "h": f"ON HASH PREFIX 1 h: SCHEMA t TAG n NUMERIC SORTABLE INDEXMISSING x TEXT y TEXT v {_VECTOR}",
    "j": (
        "ON JSON PREFIX 1 j: SCHEMA $.t[*] AS t TAG $.o.n AS n NUMERIC SORTABLE INDEXMISSING $.x AS x TEXT"
        f" $.v[*] AS v {_VECTOR}"
    ),
}


@dataclass
class Fields:
    tags: list[str]
    number: float | None
    words: list[str]
    vectors: list[list[float]]
    #: The first values of `t` and `x`, as they are stored.
    originals: dict[str, bytes]

    def distance(self, point: list[float]) -> float:
        """Return the squared distance of the nearest vector. It is exact, because all values are small."""
        squares = (sum((a - b) ** 2 for a, b in zip(point, each, strict=True)) for each in self.vectors)
        return min(squares, default=math.inf)


Accepts = Callable[[Fields], bool]


def request(*words: object) -> list[bytes]:
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]


def _point(random: Random) -> list[float]:
    return [random.randrange(-20, 20) / 2 for _ in range(4)]


def _value(random: Random, field: str, *, is_json: bool) -> Any:
    if field == "t":
        tags = random.sample(_TAGS, random.randint(1, 2))
        return tags if is_json else ",".join(tags)
    if field == "v":
        points = [_point(random) for _ in range(random.randint(1, 3))]
        return points if is_json else struct.pack("4f", *points[0])
    if field == "n":
        return "no number" if random.random() < 0.05 else random.randrange(-20, 20) / 2
    return " ".join(random.choices([*_WORDS, "the"], k=random.randint(1, 4))).capitalize()


def random_write(random: Random, keys_count: int) -> list[bytes]:
    """Return a write, which may fail. The short TTLs are at most 50 ms."""
    is_json = random.random() < 0.5
    prefixes = "jjjjjho" if is_json else "hhhhhjo"
    key, other = (f"{random.choice(prefixes)}:{random.randrange(keys_count)}" for _ in range(2))
    values = {each: _value(random, each, is_json=is_json) for each in "tnxv" if random.random() < 0.8}
    if random.random() < 0.05 or not values:
        values["padding"] = "p" * 20_000  # a value with rows of its own
    field = random.choice("tnxv")
    ttl_ms = random.randint(1, 50)
    edits: list[list[object]]
    if is_json:
        values["o"] = {"n": values.pop("n")} if "n" in values else {}
        store = ["JSON.SET", key, "$", json.dumps(values)]
        edits = [
            ["JSON.DEL", key, f"$.{field}"],
            ["JSON.NUMINCRBY", key, "$.o.n", 1],
            ["JSON.ARRAPPEND", key, "$.t", '"red"'],
        ]
    else:
        values["y"] = _value(random, "x", is_json=False)  # no query may find its words in `x`
        store = ["HSET", key, *[each for pair in values.items() for each in pair]]
        edits = [["HDEL", key, field], ["HSET", key, "n", 1], ["HPEXPIRE", key, ttl_ms, "FIELDS", 1, field]]
    script = "redis.call('HSET', KEYS[1], 'n', 1) redis.call('HSET', KEYS[1], 'n', 2, 't', 'red')"
    others: list[list[object]] = [
        ["DEL", key, other],
        ["RENAME", key, other],
        ["COPY", key, other, "REPLACE"],
        ["MOVE", key, 1],
        ["SET", key, "string"],
        ["PEXPIRE", key, ttl_ms],
        ["EXPIRE", key, 3600],
        ["PERSIST", key],
        ["EVAL", script, 1, key],
    ]
    return request(*random.choice(random.choices([[store], edits, others], [5, 2, 2])[0]))


def hash_fields(stored: dict[bytes, bytes]) -> Fields | None:
    """Return the model of a hash, or None if it does not belong in the index."""
    if not stored or stored.get(b"n") == b"no number":
        return None
    return Fields(
        stored[b"t"].decode().lower().split(",") if b"t" in stored else [],
        float(stored[b"n"]) if b"n" in stored else None,
        [word for word in stored.get(b"x", b"").decode().lower().split() if word != "the"],
        [list(struct.unpack("4f", stored[b"v"]))] if b"v" in stored else [],
        {name: stored[name.encode()] for name in "tx" if name.encode() in stored},
    )


def json_fields(text: bytes) -> Fields | None:
    """Return the model of a JSON document, or None if it does not belong in the index."""
    stored = json.loads(text)
    if (number := stored["o"].get("n")) == "no number":
        return None
    words = [word for word in stored.get("x", "").lower().split() if word != "the"]
    tags = stored.get("t", [])
    firsts = {"t": tags[0] if tags else None, "x": stored.get("x")}
    originals = {name: value.encode() for name, value in firsts.items() if value is not None}
    return Fields([tag.lower() for tag in tags], number, words, stored.get("v", []), originals)


def _leaf(random: Random, point: list[float] | None) -> tuple[str, Accepts]:
    """Without a `point`, the condition has no vector."""
    tags = random.sample(_TAGS, random.randint(1, 2))
    escaped = "|".join(tag.replace(" ", "\\ ").replace("-", "\\-") for tag in tags)
    low = random.choice([-math.inf, *range(-10, 10)])
    high = random.choice([math.inf, *range(-10, 10)])
    word, following = random.choices(list(_WORDS), k=2)
    radius = random.randrange(200)
    leaves: list[tuple[str, Accepts]] = [
        (f"@t:{{{escaped}}}", lambda each: any(tag.lower() in each.tags for tag in tags)),
        ("@t:{re*|*sky}", lambda each: "red" in each.tags or "blue sky" in each.tags),
        (f"@n:[{low} ({high}]", lambda each: each.number is not None and low <= each.number < high),
        (f"@n!={low}", lambda each: each.number not in (None, low)),
        ("ismissing(@n)", lambda each: each.number is None),
        (f"@x:({word})", lambda each: not set(_WORDS[word].split()).isdisjoint(each.words)),
        (f'@x:"{word} {following}"', lambda each: f" {word} {following} " in f" {' '.join(each.words)} "),
        ("@x:(do*)", lambda each: any(found.startswith("do") for found in each.words)),
        ("@x:(%dor%)", lambda each: "dog" in each.words or "door" in each.words),
    ]
    if point is not None:
        leaves.append((f"@v:[VECTOR_RANGE {radius} $p]", lambda each: each.distance(point) <= radius))
    return random.choice(leaves)


def _condition(random: Random, point: list[float], depth: int) -> tuple[str, Accepts]:
    kind = random.choice(["leaf", "leaf", "and", "or", "not"]) if depth else "leaf"
    if kind == "leaf":
        return _leaf(random, point)
    left, first = _condition(random, point, depth - 1)
    right, second = _condition(random, point, depth - 1)
    if kind == "not":
        return f"(-{left})", lambda each: not first(each)
    if kind == "and":
        return f"({left} {right})", lambda each: first(each) and second(each)
    return f"({left} | {right})", lambda each: first(each) or second(each)


def _dialect_1_condition(random: Random) -> tuple[str, Accepts]:
    """Return a query without parentheses. `|` binds most tightly, and `-` extends to the next `-`."""

    def intersection() -> tuple[str, Accepts]:
        unions = [
            [_leaf(random, None) for _ in range(random.randint(1, 3))] for _ in range(random.randint(1, 2))
        ]
        text = " ".join("|".join(leaf for leaf, _ in union) for union in unions)
        return text, lambda each: all(any(accepts(each) for _, accepts in union) for union in unions)

    text, accepts = intersection()
    negated = [intersection() for _ in range(random.randrange(3))]
    text += "".join(f" -{each}" for each, _ in negated)
    return text, lambda each: accepts(each) and not any(excludes(each) for _, excludes in negated)


class RandomQuery:
    """A request for all matches, the first few, a sorted page, the nearest vectors, or aggregated tags."""

    def __init__(self, random: Random, index: str) -> None:
        self._point = _point(random)
        text, self._accepts = _condition(random, self._point, 2)
        if random.random() < 0.2:
            text, self._accepts = "*", lambda _each: True
        self._kind = random.choice(["all", "first", "ASC", "DESC", "nearest", "tags"])
        self._is_json = index.startswith("j")
        dialect = 3 if self._kind == "tags" else 2
        if self._kind not in ("nearest", "tags") and random.random() < 0.3:
            dialect = 1
            text, self._accepts = _dialect_1_condition(random)
        options = {"all": "LIMIT 0 1000", "first": "LIMIT 0 3", "nearest": "SORTBY d"}.get(
            self._kind, f"SORTBY n {self._kind} LIMIT 2 5"
        )
        if self._kind == "nearest":
            text = f"({text})=>[KNN 3 @v $p AS d]"
        params = "PARAMS", 2, "p", struct.pack("4f", *self._point)
        command = "FT.SEARCH"
        options += " NOCONTENT"
        if self._kind == "tags":
            command = "FT.AGGREGATE"
            options = "LOAD 2 @__key @t FILTER exists(@t) APPLY lower(@t) AS first"
        self.request = request(command, index, text, "DIALECT", dialect, *options.split(), *params)

    def check(self, reply: Any, model: dict[bytes, Fields]) -> None:
        """Assert that the RESP2 `reply` is right for the keys in `model`."""
        assert isinstance(reply, list), (self.request, reply)
        total, *keys = reply
        matches = {key: fields for key, fields in model.items() if self._accepts(fields)}
        if self._kind == "tags":
            self._check_tags(keys, matches)
            return
        assert len(set(keys)) == len(keys), self.request
        assert set(keys) <= set(matches), self.request
        if self._kind == "nearest":
            distances = sorted(each.distance(self._point) for each in matches.values() if each.vectors)[:3]
            found = [matches[key].distance(self._point) for key in keys]
            assert (total, found) == (len(distances), distances), self.request
            return
        assert total == len(matches), self.request
        if self._kind in ("all", "first"):
            assert len(keys) == min(total, 3 if self._kind == "first" else 1000), self.request
            return
        present = [each.number for each in matches.values() if each.number is not None]
        numbers = [*sorted(present, reverse=self._kind == "DESC"), *[None] * (total - len(present))]
        assert [matches[key].number for key in keys] == numbers[2:7], self.request

    def _check_tags(self, rows: list[Any], matches: dict[bytes, Fields]) -> None:
        """A step sees the first value of a JSON array, and the reply has all of them."""
        found = []
        for row in rows:
            values = row if isinstance(row, dict) else dict(zip(row[::2], row[1::2], strict=True))
            text = values[b"t"].decode().lower()
            tags = json.loads(text) if self._is_json else text.split(",")
            assert values[b"first"].decode() == (tags[0] if self._is_json else text), self.request
            found.append((values[b"__key"], tags))
        assert sorted(found) == sorted((key, each.tags) for key, each in matches.items() if each.tags), (
            self.request
        )


class RandomStringQuery:
    """A request for a page that is sorted by a tag or text, or for the number of matches with each value."""

    def __init__(self, random: Random, index: str, *, folds_case: bool) -> None:
        """`folds_case` says that the index sorts its strings in lower case."""
        point = _point(random)
        text, self._accepts = _condition(random, point, 1)
        if random.random() < 0.5:
            text, self._accepts = "*", lambda _each: True
        self._name = name = random.choice("tx")
        self._kind = random.choice(["search", "search", "aggregate", "loaded", "groups"])
        self._folds_case = folds_case and self._kind != "loaded"
        self._direction = direction = random.choice(["ASC", "DESC"])
        self._offset = random.randrange(12)
        page = f"LIMIT {self._offset} 2"
        options = {
            "search": f"NOCONTENT SORTBY {name} {direction} {page}",
            "aggregate": f"LOAD 1 @__key SORTBY 2 @{name} {direction} {page}",
            "loaded": f"LOAD 2 @__key @{name} SORTBY 2 @{name} {direction} {page}",
            "groups": f"GROUPBY 1 @{name} REDUCE COUNT 0 AS count",
        }[self._kind]
        command = "FT.SEARCH" if self._kind == "search" else "FT.AGGREGATE"
        params = "PARAMS", 2, "p", struct.pack("4f", *point)
        self.request = request(command, index, text, "DIALECT", 2, *options.split(), *params)

    def check(self, reply: Any, model: dict[bytes, Fields]) -> None:
        """Assert that the RESP2 `reply` is right for the keys in `model`. Its rows must be dicts."""
        assert isinstance(reply, list), (self.request, reply)
        total, *results = reply
        values = {key: self._value_of(each) for key, each in model.items() if self._accepts(each)}
        if self._kind == "groups":
            counts = {row[self._name.encode()]: int(row[b"count"]) for row in results}
            assert counts == Counter(values.values()), self.request
            return
        keys = results if self._kind == "search" else [row[b"__key"] for row in results]
        present = sorted(filter(None, values.values()), reverse=self._direction == "DESC")
        expected = [*present, *[None] * (len(values) - len(present))][self._offset : self._offset + 2]
        assert (total, [values[key] for key in keys]) == (len(values), expected), self.request
        assert len(set(keys)) == len(keys), self.request

    def _value_of(self, fields: Fields) -> bytes | None:
        value = fields.originals.get(self._name)
        return value.lower() if value and self._folds_case else value
