"""Records a node's data directory and archives, with requests whose replies show all of their content.

The same data is written twice. The keys `state:*` are in the flushed state and in the archives' snapshots.
The keys `log:*` are only in the log and in the archives' segments.
"""

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from hashlib import sha1
from pathlib import Path
from typing import Any

from pyrage import x25519

from tests.smoke.formats.values import plain
from tests.support.processes.cli import start_raftkv
from tests.support.processes.cluster import Cluster, NodeProcess
from tests.support.wire import Wire, error_prefix

#: Nothing expires before the year 2200.
_EXPIRES_MS = 7_258_118_400_000
_KEEP_SECONDS = 6_000_000_000
#: The numbers of elements for a single page, and for a tree with inner nodes.
_COUNTS = {"small": 3, "large": 1500}
#: Longer than `pages.INLINE_BYTES_MAX`.
_LONG = "0123456789" * 1700


def _requests(tag: str) -> Iterator[tuple[str, str]]:
    """Yield writes, each with the requests that read their data back. `@` stands for the prefix of keys."""
    yield "SET @text hello; SET @number 41", "GET @text; INCR @number; KEYS @tex?"
    yield f"SET @expiring a PXAT {_EXPIRES_MS}", "PEXPIRETIME @expiring; PERSIST @expiring"
    yield f"SET @spliced {_LONG[:2000]}; SETRANGE @spliced 900 edit", "GET @spliced"
    yield f"SET @long {_LONG}", "GET @long"
    yield f"SET @parts {_LONG * 40}end", "STRLEN @parts; GETRANGE @parts 262140 262150; GETRANGE @parts -9 -1"
    yield (
        "SETBIT @chunks 800000 1; SETBIT @chunks 70000 1",
        "BITPOS @chunks 1; BITCOUNT @chunks; STRLEN @chunks",
    )
    yield (
        f"HSET @long-field a {_LONG} b 1; RPUSH @long-item a {_LONG}",
        "HGETALL @long-field; LPOP @long-item 2",
    )
    yield "GEOADD @geo 13.4 52.5 berlin", "GEOHASH @geo berlin"
    yield 'JSON.SET @json $ {"a":[1,2.5,null,true],"b":"ü"}', "JSON.GET @json; JSON.GET @json $.a[1]"
    yield f'JSON.SET @long-json $ ["{_LONG}",1]; JSON.SET @long-json $[1] 2', "JSON.GET @long-json"
    for size, count in _COUNTS.items():
        names = " ".join(f"m{number}" for number in range(count))
        pairs = " ".join(f"{number - 1.5} m{number}" for number in range(count))
        numbers = " ".join(map(str, range(count)))
        key = f"@{size}-list"
        yield f"RPUSH {key} {names}; LSET {key} 1 new", f"LRANGE {key} 0 -1; LINDEX {key} {count // 2}"
        key = f"@{size}-set"
        yield f"SADD {key} {names}", f"SMISMEMBER {key} {names}; SADD {key} m1 new; SCARD {key}"
        key = f"@{size}-integers"
        yield f"SADD @old {numbers}; RENAME @old {key}", f"SORT_RO {key}"
        key = f"@{size}-zset"
        yield (
            f"ZADD {key} {pairs}; ZADD {key} 7 m0",
            f"ZRANGE {key} 0 -1 WITHSCORES; ZRANK {key} m2; ZCOUNT {key} -1 9",
        )
        key = f"@{size}-hash"
        yield f"HSET {key} {pairs}", f"HGETALL {key}; HMGET {key} -1.5 0.5; HLEN {key}"
        key = f"@{size}-fields"
        yield (
            f"HSET {key} {pairs}; HPEXPIREAT {key} {_EXPIRES_MS + 1} FIELDS 2 -1.5 0.5",
            f"HPEXPIRETIME {key} FIELDS 3 -1.5 -0.5 0.5; HPERSIST {key} FIELDS 1 0.5; HGET {key} -1.5",
        )
        key = f"@{size}-hll"
        yield f"PFADD {key} {names} {numbers}", f"PFADD {key} m1 2; PFCOUNT {key}"
        key = f"@{size}-filter"
        yield (
            f"BF.RESERVE {key} 0.01 {count // 3 + 1}; BF.MADD {key} {names}",
            f"BF.MEXISTS {key} m0 m2 absent; BF.ADD {key} new; BF.INFO {key}",
        )
        key = f"@{size}-stream"
        entries = "; ".join(f"XADD {key} {number + 1}-7 field {number}" for number in range(count // 10 + 5))
        yield (
            f"""{entries}; XDEL {key} 2-7; XGROUP CREATE {key} group 0; XGROUP CREATECONSUMER {key} group new;
            XREADGROUP GROUP group first COUNT 100 STREAMS {key} >; XACK {key} group 1-7;
            XCLAIM {key} group second 0 3-7 TIME 1000 RETRYCOUNT 5;
            XREADGROUP GROUP group first COUNT 1 CLAIM {_EXPIRES_MS} STREAMS {key} >""",
            f"XINFO STREAM {key} FULL COUNT 0; XRANGE {key} 3 4; XACK {key} group 3-7; XPENDING {key} group",
        )
        kinds = ("list", "set", "integers", "zset", "hash", "fields")
        yield "PING", "; ".join(f"OBJECT ENCODING @{size}-{kind}" for kind in kinds)
    vector = "VECTOR HNSW 8 TYPE INT8 DIM 2 DISTANCE_METRIC L2 M 4"
    fields = f"x TEXT WEIGHT 2 t TAG SEPARATOR | SORTABLE n NUMERIC SORTABLE g GEO v {vector}"
    yield (
        f"""HSET @doc:1 x running␣dogs t a|b n 2 g 13.4,52.5 v ab; HSET @doc:2 x the␣dog n -1 v zz;
        FT.CREATE @index PREFIX 1 @doc: STOPWORDS 1 the SCHEMA {fields}; FT.ALIASADD @alias @index;
        PEXPIREAT @doc:2 {_EXPIRES_MS}; HSET @doc:3 x dog padding {_LONG * 4}; DEL @doc:3""",
        """FT.SEARCH @alias run NOCONTENT; FT.SEARCH @index dog NOCONTENT;
        FT.SEARCH @index * SORTBY n DESC NOCONTENT; FT.SEARCH @index * SORTBY n NOCONTENT;
        FT.SEARCH @index * SORTBY t NOCONTENT;
        FT.SEARCH @index ⁜t:{b}␣⁜n:[1␣2]␣⁜g:[13␣52␣99␣km] NOCONTENT DIALECT 2;
        FT.SEARCH @index *=>[KNN␣1␣⁜v␣$v] PARAMS 2 v yy NOCONTENT DIALECT 2;
        HSET @doc:1 x cats t c; FT.SEARCH @index cat|dog SORTBY n NOCONTENT""",
    )
    yield (
        f"""FT.CREATE @json-index ON JSON PREFIX 1 @doc: SCHEMA $.t[*] AS t TAG $.v[*] AS v {vector};
        JSON.SET @doc:json $ {{"t":["a","b"],"v":[[1,2],[97,97]]}}""",
        "FT.SEARCH @json-index ⁜t:{b}=>[KNN␣1␣⁜v␣$v] PARAMS 2 v aa DIALECT 2",
    )
    retried = "XADD @producers IDMP producer message * a b"  # it expires by the time in its id
    yield f"XADD @producers {_EXPIRES_MS}-0 a b; {retried}", retried
    for command in ("ZINCRBY @{once}score 1.5 a", "GETDEL @{once}long"):
        once = f"ONCE @{{once}}{command[:3]} {_KEEP_SECONDS} {command}"
        yield f"SET @{{once}}long {_LONG}; {once}", once
    db = len(tag)
    yield (
        f"SELECT 1; SET flushed 1; FLUSHDB; SET @swapped 1; SWAPDB 1 {db}; SELECT 0",
        f"SELECT {db}; KEYS *; SELECT 0; DBSIZE",
    )
    last_event = "EVAL return(redis.call('XREVRANGE',KEYS[1],'+','-','COUNT',1)[1][2]) 1 @feed"
    yield (
        f"SELECT 9; RAFT FEED CREATE @feed PREFIX @fed VALUES 3; SET @fed 1 PXAT {_EXPIRES_MS}; SELECT 0",
        f"SELECT 9; XRANGE @feed - + COUNT 1; SET @fed long; {last_event}; SELECT 0",
    )
    script = f"return'{tag}'"
    yield f"SCRIPT LOAD {script}", f"EVALSHA {sha1(script.encode()).hexdigest()} 0"
    function = (
        f"function_name='{tag}',callback=function()return(7)end,flags={{'no-writes'}},description='text'"
    )
    yield (
        f"FUNCTION LOAD #!lua␣name={tag}␤redis.register_function{{{function}}}",
        f"FCALL_RO {tag} 0; FUNCTION LIST LIBRARYNAME {tag} WITHCODE",
    )
    setting = {"state": "notify-keyspace-events KEA", "log": "maxmemory 1gb"}[tag]
    yield f"CONFIG SET {setting}", f"CONFIG GET {setting.split()[0]}"
    yield (
        f"ACL SETUSER {tag} on >word %R~@* %W~written &news +get +config|get (~other␣+set)",
        f"ACL GETUSER {tag}; AUTH {tag} word; GET @text; AUTH default any",
    )


def _parse(text: str, tag: str) -> list[list[str]]:
    """Split requests at semicolons, and arguments at whitespace.

    In an argument, ␣ and ␤ are whitespace, and ⁜ is a literal `@`.
    """
    table = str.maketrans({"@": f"{tag}:", "␣": " ", "␤": "\n", "⁜": "@"})
    return [[word.translate(table) for word in request.split()] for request in text.split(";")]


def replies_to(node: NodeProcess, requests: list[list[str]]) -> list[Any]:
    """Send requests to the standalone port, one after the other. None may fail."""
    replies = []
    with Wire(node.standalone_port, protocol=3) as wire:
        for request in requests:
            reply = wire.call(*request)
            assert not error_prefix(reply), f"{request[:4]}: {reply}"
            replies.append(plain(reply))
    return replies


def _write(node: NodeProcess, tag: str) -> list[list[str]]:
    """Write the data. Return the requests that read it."""
    writes, reads = zip(*_requests(tag), strict=True)
    replies_to(node, _parse(";".join(writes), tag))
    return _parse(";".join(reads), tag)


def _copy_node(cluster: Cluster, target: Path, requests: list[list[str]]) -> None:
    """Kill the only node, and copy its directory. Save its replies to the requests next to the copy."""
    cluster.node(1).kill()
    shutil.copytree(cluster.node(1).data_dir, target)
    replies = replies_to(cluster.start_and_wait(), requests)
    target.with_suffix(".json").write_text(json.dumps({"requests": requests, "replies": replies}))


def record(directory: Path, scratch: Path) -> None:
    """Fill a directory with the content of server.tar.gz."""
    key = x25519.Identity.generate()
    (directory / "age.key").write_text(f"{key}\n")
    archives = {"archive": [], "encrypted": ["--encrypt-to", str(key.to_public())]}

    secret = scratch / "cluster.secret"
    secret.touch(0o600)
    secret.write_text(os.urandom(32).hex())

    with Cluster(scratch, node_count=1, settings={"cluster_secret_file": str(secret)}) as cluster:
        node = cluster.start_and_wait()

        def wait_for_objects(kind: str, last_index: int = 0) -> None:
            """Wait until each archive has a snapshot, or a segment of the log that reaches an index."""

            def is_copied(archive: str) -> bool:
                paths = directory.glob(f"{archive}/*/timelines/*/{kind}/*")
                return any(int(path.name.split("-")[1]) >= last_index for path in paths)

            cluster.wait_for(lambda: all(map(is_copied, archives)), f"the archives' {kind}")

        reads = _write(node, "state")
        assert node.terminate() == 0
        early_state = shutil.copytree(node.data_dir / "state", scratch / "state")
        cluster.start_and_wait()
        with ExitStack() as agents:
            for name, options in archives.items():
                arguments = ["backup", str(directory / name), "--follow", "--node", f"127.0.0.1:{node.port}"]
                agent = start_raftkv(*arguments, *options, log=scratch / f"{name}.log")
                agents.callback(agent.wait)
                agents.callback(agent.send_signal, signal.SIGTERM)
            wait_for_objects("snapshots")
            # With a learner, the log gets memberships, and the replies to forwarded writes.
            learner = cluster.join(node, is_learner=True)
            cluster.wait_until_healthy()
            reads += _write(learner, "log")
            learner.kill()
            cluster.nodes.remove(learner)
            assert node.ask("RAFT", "REMOVE", learner.node_id) == b"OK"
            wait_for_objects("log", int(node.raft()["raft_current_index"]))
        _copy_node(cluster, directory / "node", reads)
    # A node may flush at any time. With the earlier state, the later entries are certainly unapplied.
    shutil.rmtree(directory / "node/state")
    shutil.move(early_state, directory / "node/state")

    with Cluster(scratch / "shard", node_count=1) as cluster:
        node = cluster.start_and_wait()
        cluster.wait_for(lambda: node.ask("RAFT", "SHARD", "INIT") == b"OK", "RAFT SHARD INIT")
        assert node.ask("RAFT", "IMPORT", "BEGIN", "id", "source") == b"OK"
        assert node.ask("RAFT", "IMPORT", "APPLY", "id", "all", "", 1, 3, "SET", "log:text", "hello") == b"OK"
        _copy_node(cluster, directory / "shard", [["RAFT", "IMPORT", "STATE"]])
