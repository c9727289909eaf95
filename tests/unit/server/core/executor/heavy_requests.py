"""A table of requests that make each data command hold as much memory as it can, and the data for them.

The limits and large values are those of a 2 GB node at a scale of 1:1024. Each data type has two data sets:
one of many short elements, and one of large elements. The key `k` holds as much as possible, and its elements
include `1`, `2` and so on. The keys `k1`, `k2` and so on are equal, and hold much only together.

A line of the table describes requests of any size n:

    GET|STRLEN    one request for each of these commands
    #             the number n
    [...]         these words n times, with `$` replaced by 1 to n, or by 1 each time to repeat an argument
    {many}        a JSON path that selects each member of the document n times
    {payload}     the reply to `DUMP k1`
"""

import re
from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from itertools import islice
from random import Random

from raftkv.engine.group.batch import write_size_of
from raftkv.server.core.command_table import WRITE
from raftkv.server.core.resp.replies import Error
from raftkv.server.server import build_table
from tests.support.keyspace.executor import Replica
from tests.support.keyspace.memory_rows import MemoryRows
from tests.unit.server.core.executor.limits import words

KB = 1 << 10
REPLY_BYTES_MAX = 256 * KB
COMMAND_BYTES_MAX = 80 * KB
VALUE_BYTES_MAX = 64 * KB
COMMANDS = build_table()

_SHORT_COUNT = 8192
_LARGE_COUNT = 256
_KEYS_COUNT = 64
_REPEATS_MAX = 1024
#: A value that gets its own row, and one that stays in its page.
_LARGE = b"z" * 60_000
_MEDIUM = b"z" * 8000

_ANY_TYPE = """
    DUMP k
    RESTORE|RESTORE-ASKING new 0 {payload}
    COPY|RENAME|RENAMENX k new
    MOVE k 1
    DEL|UNLINK k [k$]
"""
_SORT = """
    SORT|SORT_RO k ALPHA LIMIT 0 #
    SORT_RO k BY nosort LIMIT 0 #
    SORT k BY nosort LIMIT 0 # STORE new
"""
_AREA = "500 km WITHCOORD WITHDIST"

_LINES = {
    "string": f"""{_ANY_TYPE}
        GET|GETDEL|GETEX|DIGEST|STRLEN|BITCOUNT|DELEX k
        GETRANGE|SUBSTR k 0 #
        SET k v GET
        GETSET|APPEND k v
        SETRANGE k 1 v
        DELIFEQ n 1
        MGET|EXISTS|TOUCH [k$]
        MSET [k$ v]
        MSETNX [new$ v]
        MSETEX # [k$ v] EX 100
        LCS a b IDX
        GETBIT k 2
        SETBIT k 1 0
        BITPOS k 1
        BITFIELD k [INCRBY u8 $ 1]
        BITFIELD_RO k [GET i64 $]
        BITOP OR new [k$]
        BITOP ONE new [k$]
        ONCE new 100 GETSET k v
    """,
    "names": """
        KEYS *
        SCAN|CLUSTERSCAN 0 COUNT #
        RANDOMKEY
        FLUSHALL|FLUSHDB
        SORT_RO k BY * ALPHA
        SORT_RO k BY nosort LIMIT 0 8 [GET *]
        SORT k BY nosort LIMIT 0 # GET * STORE new
    """,
    "hyperloglog": """
        PFADD k1 [new$]
        PFCOUNT [k$]
        PFMERGE new [k$]
    """,
    "hash": f"""{_ANY_TYPE}
        HGETALL|HKEYS|HVALS|HLEN k
        HGET|HEXISTS|HSTRLEN k 1
        HSETNX|HINCRBY|HINCRBYFLOAT k new 1
        HMGET|HDEL k [$]
        HMGET k1 [$]
        HSET|HMSET k [$ v] new v
        HGETDEL|HGETEX|HTTL|HPTTL|HEXPIRETIME|HPEXPIRETIME|HPERSIST k FIELDS # [$]
        HEXPIRE|HPEXPIRE|HEXPIREAT|HPEXPIREAT k 100 FIELDS # [$]
        HEXPIRE k 0 FIELDS # [$]
        HGETEX k EX 100 FIELDS # [$]
        HSETEX k EX 100 FIELDS # [$ v]
        HRANDFIELD k # WITHVALUES
        HRANDFIELD k -# WITHVALUES
        HSCAN k 0 COUNT #
    """,
    "set": f"""{_ANY_TYPE}{_SORT}
        SMEMBERS|SCARD k
        SISMEMBER k 1
        SMISMEMBER|SREM k [$]
        SADD k [new$]
        SMOVE k new 1
        SPOP|SRANDMEMBER k #
        SRANDMEMBER k -#
        SSCAN k 0 COUNT #
        SUNION|SINTER [k$]
        SDIFF k k1
        SINTER k [k$]
        SUNIONSTORE|SINTERSTORE new [k$]
        SDIFFSTORE new k k1
        SINTERCARD # [k$]
    """,
    "zset": f"""{_ANY_TYPE}{_SORT}
        ZCARD k
        ZSCORE|ZRANK|ZREVRANK k 2
        ZINCRBY k 1 1
        ZMSCORE|ZREM k [$]
        ZADD k [0 $] 0 new
        ZADD k CH [0 $]
        ZCOUNT|ZREMRANGEBYRANK|ZREMRANGEBYSCORE k 1 #
        ZLEXCOUNT|ZREMRANGEBYLEX k - +
        ZRANGE|ZREVRANGE|ZRANGEBYSCORE k 0 # WITHSCORES
        ZREVRANGEBYSCORE k # 0
        ZRANGEBYLEX k - + LIMIT 0 #
        ZREVRANGEBYLEX k + - LIMIT 0 #
        ZRANGESTORE new k 0 #
        ZPOPMIN|ZPOPMAX k #
        BZPOPMIN|BZPOPMAX [k$] 0
        ZMPOP 1 k MIN COUNT #
        BZMPOP 0 1 k MAX COUNT #
        ZRANDMEMBER k # WITHSCORES
        ZRANDMEMBER k -# WITHSCORES
        ZSCAN k 0 COUNT #
        ZUNION|ZINTER # [k$] WITHSCORES
        ZUNIONSTORE|ZINTERSTORE new # [k$]
        ZDIFF 2 k k1
        ZDIFFSTORE new 2 k k1
        ZINTERCARD # [k$]
    """,
    "geo": f"""
        GEOADD k [10 50 $] 10 50 new
        GEOPOS k [$ $ $ $ $ $]
        GEOHASH k [$]
        GEODIST k 1 2
        GEOSEARCH k FROMLONLAT 10 50 BYRADIUS {_AREA}
        GEOSEARCH k FROMLONLAT 10 50 BYRADIUS {_AREA} COUNT #
        GEOSEARCHSTORE new k FROMMEMBER 1 BYBOX 500 500 km COUNT #
        GEORADIUS|GEORADIUS_RO k 10 50 {_AREA} COUNT # ANY
        GEORADIUSBYMEMBER|GEORADIUSBYMEMBER_RO k 1 {_AREA} COUNT # DESC
    """,
    "list": f"""{_ANY_TYPE}{_SORT}
        LLEN k
        LINDEX k 1
        LSET k 1 v
        LINSERT k AFTER 2 v
        LPUSH|RPUSH|LPUSHX|RPUSHX k [$]
        LPOP|RPOP k #
        BLPOP|BRPOP [k$] 0
        LMPOP 1 k LEFT COUNT #
        BLMPOP 0 1 k RIGHT COUNT #
        LMOVE k k1 RIGHT LEFT
        BLMOVE k k1 RIGHT LEFT 0
        RPOPLPUSH k k1
        BRPOPLPUSH k k1 0
        LRANGE|LTRIM k 1 #
        LREM k # same
        LPOS k same COUNT #
    """,
    "stream": f"""{_ANY_TYPE}
        XLEN k
        XADD k * [$ v]
        XADD k MAXLEN # * f v
        XTRIM k MINID # DELREF
        XRANGE k - + COUNT #
        XREVRANGE k + - COUNT #
        XREAD COUNT # STREAMS k 0
        XREAD STREAMS [k$] [0]
        XREAD STREAMS [k$] [+]
        XREADGROUP GROUP unread c COUNT # STREAMS k >
        XREADGROUP GROUP g c COUNT # STREAMS k 0
        XREADGROUP GROUP g c STREAMS [k$] [0]
        XREADGROUP GROUP g other CLAIM 0 COUNT 1 STREAMS [k$] [>]
        XREADGROUP GROUP g other CLAIM 0 COUNT # STREAMS k >
        XDEL k [$]
        XDELEX k DELREF IDS # [$]
        XACK k g [$]
        XACKDEL k g DELREF IDS # [$]
        XNACK k g FAIL IDS # [$]
        XCLAIM k g other 0 [$]
        XCLAIM k g other 0 [$] JUSTID
        XAUTOCLAIM k g other 0 0 COUNT #
        XAUTOCLAIM k g other 0 0 COUNT # JUSTID
        XPENDING k g - + #
        XINFO STREAM k FULL COUNT #
        XGROUP CREATE k new 0
        XGROUP SETID k g 0
        XGROUP DESTROY k g
        XGROUP CREATECONSUMER k g other
        XGROUP DELCONSUMER k g c
        XSETID k 100000
        XCFGSET k IDMP-MAXSIZE 1
        XIDMPRECORD k producer message 1
    """,
    "groups": """
        DUMP k
        XINFO GROUPS k
        XINFO CONSUMERS k g
        XINFO STREAM k FULL
        XPENDING k g
        XDELEX k DELREF IDS 2 1 2
        XDELEX k1 DELREF IDS # [$]
        XDELEX k1 ACKED IDS # [$]
        XACKDEL k g DELREF IDS 1 1
        XTRIM k MAXLEN 1 DELREF
        XTRIM k MAXLEN 1 ACKED
        XGROUP DESTROY k g
    """,
    "json": f"""{_ANY_TYPE}
        JSON.GET k [$.a]
        JSON.GET k INDENT ________ $..*
        JSON.MGET [k$] $.*
        JSON.GET|JSON.RESP|JSON.TYPE|JSON.STRLEN|JSON.ARRLEN|JSON.OBJLEN|JSON.OBJKEYS k {{many}}
        JSON.DEBUG MEMORY k {{many}}
        JSON.DEBUG FIELDS k {{many}}
        JSON.DEBUG DEPTH k
        JSON.ARRINDEX k {{many}} 1
        JSON.DEL|JSON.FORGET|JSON.CLEAR|JSON.TOGGLE|JSON.ARRPOP k {{many}}
        JSON.SET|JSON.MERGE|JSON.NUMINCRBY|JSON.NUMMULTBY|JSON.NUMPOWBY k {{many}} 1
        JSON.STRAPPEND k {{many}} "v"
        JSON.ARRAPPEND k $..* [$]
        JSON.ARRINSERT k $..* 0 [$]
        JSON.ARRTRIM k {{many}} 0 0
        JSON.MSET [k$ .n 2]
    """,
    "bloom": f"""{_ANY_TYPE}
        BF.ADD k item
        BF.EXISTS k old
        BF.MADD|BF.MEXISTS k [item$]
        BF.INSERT new CAPACITY 1 EXPANSION 1 ITEMS [item$]
        BF.RESERVE new 0.01 #
        BF.CARD|BF.INFO k
        BF.SCANDUMP k 1
        BF.LOADCHUNK k 100 bits
    """,
    "search": """
        FT.SEARCH i * LIMIT 0 1000000
        FT.SEARCH i @t:{all} SORTBY x LIMIT 0 1000000 NOCONTENT
        FT.SEARCH i zz* RETURN 1 x
        FT.AGGREGATE i * LOAD * SORTBY 1 @x MAX 1000000
        FT.AGGREGATE i * GROUPBY 1 @t REDUCE TOLIST 1 @x
        FT.AGGREGATE i * LOAD * WITHCURSOR COUNT 1
        FT.SEARCH i zz* HIGHLIGHT LIMIT 0 1000000
        FT.HYBRID i SEARCH * VSIM @v $v COMBINE RRF 2 WINDOW 10000 LOAD * LIMIT 0 10000 PARAMS 2 v 1
        FT.TAGVALS i t
        FT.DROPINDEX i DD
    """,
}

#: The commands that need no line, because they read neither a large value nor a list of arguments.
LIGHT_COMMANDS = frozenset(
    words(
        "setnx setex psetex incr decr incrby decrby incrbyfloat increx type dbsize swapdb publish spublish"
        " expire pexpire expireat pexpireat persist ttl pttl expiretime pexpiretime"
        " object|encoding object|freq object|idletime object|refcount memory|usage"
        " ft.create ft.alter ft.aliasadd ft.aliasupdate ft.aliasdel ft.info ft._list ft.cursor raft|feedinfo"
        " raft|watch raft|feedkeys"  # their replies have size limits of their own
    )
)


@dataclass(frozen=True, slots=True)
class Case:
    """A line of the table for one command, and the name of the data on which it runs."""

    data: str
    line: str

    def __str__(self) -> str:
        return f"{self.data}: {self.line}"

    def series(self, *, is_large: bool) -> Iterator[Iterator[list[bytes]]]:
        """Yield series of requests. Each request has half the size n of the one before it."""
        if "[" not in self.line:
            count = _LARGE_COUNT if is_large else _SHORT_COUNT
            sizes = [10**9, *_halves(count)] if "#" in self.line or "{many}" in self.line else [1]
            yield self._requests(sizes, is_large, is_repeated=False)
            return
        count = _LARGE_COUNT if is_large or "k$" in self.line else _REPEATS_MAX
        yield self._requests(_halves(count), is_large, is_repeated=True)
        yield self._requests(
            _halves(_KEYS_COUNT if "k$" in self.line else count), is_large, is_repeated=False
        )

    def _requests(self, sizes: list[int], is_large: bool, *, is_repeated: bool) -> Iterator[list[bytes]]:
        for size in sizes:
            if args := self.request(size, is_large=is_large, is_repeated=is_repeated):
                yield args

    def request(self, size: int, *, is_large: bool, is_repeated: bool) -> list[bytes] | None:
        """Return the request of size n = `size`, or None if a node would reject it without running it."""

        def repeat(group: re.Match[str]) -> str:
            numbers = [1] * size if is_repeated else range(1, size + 1)
            return " ".join(re.sub(r"\$(?!\.)", str(number), group[1]) for number in numbers)

        line = re.sub(r"\[(.*?)]", repeat, self.line).replace("#", str(size))
        args = words(line.replace("{many}", f"$[{','.join('*' * min(size, 256))}]"))
        if args[-1] == b"{payload}":
            payload = Replica(stored(self.data, is_large), commands=COMMANDS).read(b"DUMP", b"k1")
            assert isinstance(payload, bytes)
            args[-1] = payload
        is_too_large = COMMANDS.resolve(args).route is WRITE and write_size_of(args) > COMMAND_BYTES_MAX
        return None if is_too_large else args


def _halves(count: int) -> list[int]:
    return [count >> shift for shift in range(count.bit_length())]


def _cases() -> Iterator[Case]:
    for data, lines in _LINES.items():
        for line in filter(None, map(str.strip, lines.splitlines())):
            names, space, rest = line.partition(" ")
            for name in names.split("|"):
                yield Case(data, name + space + rest)


CASES = tuple(_cases())


# -- data ---------------------------------------------------------------------------------------


class _FrozenScan(Iterator[tuple[bytes, bytes]]):
    def __init__(
        self, rows: dict[bytes, bytes], row_keys: list[bytes], first: bytes, end: bytes | None
    ) -> None:
        self._rows = rows
        self._row_keys = row_keys
        self._end = len(row_keys) if end is None else bisect_left(row_keys, end)
        self.seek(first)

    def seek(self, first: bytes) -> None:
        self._positions = iter(range(bisect_left(self._row_keys, first), self._end))

    def take(self, count: int, end: bytes) -> list[tuple[bytes, bytes]]:
        return [found for found in islice(self, count) if found[0] < end]

    def take_keys(self, count: int, end: bytes) -> list[bytes]:
        return [row_key for row_key, _ in self.take(count, end)]

    def __next__(self) -> tuple[bytes, bytes]:
        row_key = self._row_keys[next(self._positions)]
        return bytes(memoryview(row_key)), bytes(memoryview(self._rows[row_key]))


class FrozenRows(MemoryRows):
    """A read-only store that allocates like RocksDB: it returns copies of rows, and has free snapshots."""

    def __init__(self, source: MemoryRows) -> None:
        super().__init__()
        self.rows = source.rows
        self.applied = source.applied
        self._row_keys = sorted(self.rows)

    def get(self, row_key: bytes) -> bytes | None:
        row = self.rows.get(row_key)
        return row and bytes(memoryview(row))

    def scan(self, first: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        return _FrozenScan(self.rows, self._row_keys, first, end)

    def view(self) -> Callable[[bytes], bytes | None]:
        return self.get


@cache
def stored(data: str, is_large: bool) -> FrozenRows:
    """Return the rows of the data set `data`, with large or with short elements."""
    replica = Replica(commands=COMMANDS)
    replica.upgrade()
    copies = [[b"COPY", b"k1", b"k" + number] for number in _numbers(_KEYS_COUNT)[1:]]
    for reply in replica.apply(*_WRITES[data](is_large), *copies):
        assert not isinstance(reply, Error), reply
    assert isinstance(replica.store, MemoryRows)
    return FrozenRows(replica.store)


Writes = Iterator[list[bytes]]


def _numbers(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(1, count + 1)]


def _keys(is_large: bool, short_count: int = _SHORT_COUNT) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield `k` and `k1`, each with the names of its elements. A short `k1` nearly fills its only row."""
    yield b"k", _numbers(_LARGE_COUNT if is_large else short_count)
    yield b"k1", _numbers(1 if is_large else 100)


def _large(name: bytes) -> bytes:
    """Return a large value for the element `name`. Most values stay in their page, but not that of `1`."""
    return (_LARGE if int(name) % 8 == 1 else _MEDIUM) + name


def _strings(is_large: bool) -> Writes:
    yield words(f"MSET n 1 a {'ab' * 100} b {'ba' * 100}")
    for key, _ in _keys(is_large):
        yield [b"SET", key, _LARGE if is_large else b"z" * 100]


def _names(is_large: bool) -> Writes:
    yield [b"RPUSH", b"k", *_numbers(_LARGE_COUNT)]
    for name in _numbers(_LARGE_COUNT if is_large else 4 * _SHORT_COUNT):
        yield [b"SET", name, _large(name) if is_large else b"v"]
    for name in _numbers(_LARGE_COUNT if is_large else 0):
        yield [b"SET", _MEDIUM + name, b"v"]


def _hyperloglogs(is_large: bool) -> Writes:
    yield [b"PFADD", b"k1", *_numbers(4000 if is_large else 100)]


def _hashes(is_large: bool) -> Writes:
    for key, names in _keys(is_large):
        yield [b"HSET", key, *[word for name in names for word in (name, _large(name) if is_large else b"v")]]


def _sets(is_large: bool) -> Writes:
    for key, names in _keys(is_large):
        yield [b"SADD", key, *names, *(map(_large, names) if is_large else [b"a"])]


def _members(name: bytes, is_large: bool) -> list[bytes]:
    """Return members for one score. Large ones share a prefix, which the tree's inner nodes must store."""
    return [name, _MEDIUM + name + b"a", _MEDIUM + name + b"b"] if is_large else [name]


def _sorted_sets(is_large: bool) -> Writes:
    for key, names in _keys(is_large):
        yield [
            b"ZADD",
            key,
            *[w for name in names for each in _members(name, is_large) for w in (name, each)],
        ]


def _places(is_large: bool) -> Writes:
    draw = Random(0).random
    args = [b"GEOADD", b"k"]
    for name in _numbers(_LARGE_COUNT if is_large else _SHORT_COUNT // 2):
        position = words(f"{10 + draw()} {50 + draw()}")
        args += [word for member in _members(name, is_large) for word in (*position, member)]
    yield args


def _lists(is_large: bool) -> Writes:
    for key, names in _keys(is_large):
        items = [item for name in names for item in (b"same", name, _large(name) if is_large else b"same")]
        yield [b"RPUSH", key, *items]


def _streams(is_large: bool) -> Writes:
    """Yield writes after which all entries are pending for the consumer `c` in the group `g`."""
    for key, names in _keys(is_large, _SHORT_COUNT // 4):
        for name in names:
            yield [b"XADD", key, name, b"f", _large(name) if is_large else b"v"]
        yield [b"XGROUP", b"CREATE", key, b"unread", b"0"]
        yield [b"XGROUP", b"CREATE", key, b"g", b"0"]
        yield [b"XREADGROUP", b"GROUP", b"g", b"c", b"STREAMS", key, b">"]
    yield words("XREADGROUP GROUP g c CLAIM 1000 STREAMS k >")  # builds the index that CLAIM needs


def _groups(is_large: bool) -> Writes:
    """Yield writes for a stream with many groups and consumers, and one whose groups just fit in its row."""
    yield from (words(f"XADD {key} {number} f v") for key in ("k", "k1") for number in range(1, 4))
    yield words("XGROUP CREATE k g 0")
    yield words("XREADGROUP GROUP g c COUNT 1 STREAMS k >")
    yield words("XGROUP SETID k g $")
    for number in _numbers(1200 if is_large else 0):
        name = number.ljust(1000, b"z")
        yield [b"XGROUP", b"CREATE", b"k", name, b"$"]
        yield [b"XGROUP", b"CREATECONSUMER", b"k", b"g", name]
    for number in _numbers(100):
        yield [b"XGROUP", b"CREATE", b"k1", number, b"$"]


def _documents(is_large: bool) -> Writes:
    """Yield documents that are about as large as `COMMAND_BYTES_MAX` allows."""
    text = b"z" * 15_000 if is_large else b"z"
    items = b'"%b"' % text if is_large else b",".join([b"[]"] * 100)
    members = b'"%b":1' % text if is_large else b",".join([b'"%b":{}' % name for name in _numbers(100)])
    for key, _ in _keys(is_large):
        yield [
            b"JSON.SET",
            key,
            b"$",
            b'{"n":1,"b":true,"s":"%b","a":[%b],"o":{%b}}' % (text, items, members),
        ]


def _filters(is_large: bool) -> Writes:
    for key, capacity in ((b"k", 150_000 if is_large else 100), (b"k1", 5000)):
        yield [b"BF.INSERT", key, b"CAPACITY", b"%d" % capacity, b"ITEMS", b"old", *_numbers(_LARGE_COUNT)]


def _indexed_hashes(is_large: bool) -> Writes:
    yield words("FT.CREATE i SCHEMA t TAG x TEXT v VECTOR FLAT 6 TYPE INT8 DIM 1 DISTANCE_METRIC L2")
    yield words("FT.SEARCH i word")  # loads the parser and the stemmer, which no request should pay for
    for name in _numbers(_LARGE_COUNT if is_large else _SHORT_COUNT // 4):
        yield [b"HSET", b"k" + name, b"t", b"all", b"x", _large(name) if is_large else b"zz" + name]


_WRITES: dict[str, Callable[[bool], Writes]] = {
    "string": _strings,
    "names": _names,
    "hyperloglog": _hyperloglogs,
    "hash": _hashes,
    "set": _sets,
    "zset": _sorted_sets,
    "geo": _places,
    "list": _lists,
    "stream": _streams,
    "groups": _groups,
    "json": _documents,
    "bloom": _filters,
    "search": _indexed_hashes,
}
