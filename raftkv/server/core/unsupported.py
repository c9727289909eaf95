"""The commands and options of Redis 8.8, Valkey 9.1 and their modules that raftkv lacks, with the reasons.

They have no specs in the command table. So COMMAND does not list them, and their error begins like that for
any unknown command: clients use both to find out what a server can do. The modules `unsupported` of `admin`
and `sharding.commands` have the refused commands of Redis 7.2.
"""

from __future__ import annotations

from typing import Final

from raftkv.server.core.resp.replies import Error

#: The reason for each group of names. `bf.*` stands for all commands that begin with `bf.`.
REFUSED_COMMANDS: Final = {
    """arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext
    arop arring arscan arseek arset""": "raftkv has no arrays. Use a hash or a list",
    """vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr
    vsim""": "raftkv has no vector index. Keep vector sets in Redis or in a vector database",
    "ft.*": "raftkv has no search index. Keep indexes in sets or sorted sets, or use a search engine",
    "ts.*": "raftkv has no time series. Use a stream, or a sorted set with times as scores",
    "bf.* cf.*": "raftkv has no Bloom or cuckoo filters. Use a set, which is exact and stays on disk",
    "cms.* topk.*": "raftkv has no sketches of counts. Count in a sorted set with ZINCRBY",
    "tdigest.*": "raftkv has no t-digests. Keep the values in a sorted set, and read quantiles by rank",
    "trimslots cluster|migration cluster|syncslots": (
        "shards hand slots over in their own way. Use `raftkv shard move`, or CLUSTER MIGRATESLOTS"
    ),
    "cluster|flushslot": "a shard purges moved slots by itself. Use CLUSTER GETKEYSINSLOT and UNLINK",
    "hotkeys": "raftkv does not count the uses of each key. Use MONITOR, SLOWLOG and the metrics",
    "commandlog": "raftkv only logs slow commands. Use SLOWLOG",
    "client|import-source": "a client can't suspend expiry by itself. Use `raftkv import`",
}
#: The reason for each unsupported option of a supported command. Handlers call `refused_option`.
REFUSED_OPTIONS: Final = {
    "bgsave|cancel": "a flush of RocksDB can't be stopped. Let it end: it does not block clients",
    "shutdown|safe shutdown|failover": (
        "a leader that stops hands over by itself. Use SHUTDOWN without this option"
    ),
    "geosearch|bypolygon": "polygons are not built. Use BYBOX, and filter the result",
}

_COMMANDS, _OPTIONS = (
    {name.encode(): reason for names, reason in table.items() for name in names.split()}
    for table in (REFUSED_COMMANDS, REFUSED_OPTIONS)
)


def refusal_reason(name: bytes) -> str | None:
    """Return why raftkv lacks a command, or a subcommand such as `cluster|migration`. None if unknown."""
    family, dot, _ = name.partition(b".")
    return _COMMANDS.get((family + b".*" if dot else name).lower())


def refused_option(command: bytes, option: bytes) -> Error:
    """Return the error that explains why `option` of `command` is not supported; see `REFUSED_OPTIONS`."""
    name = b"%b|%b" % (command.lower(), option.lower())
    return Error(f"ERR {name.decode().replace('|', ' ').upper()} is not supported: {_OPTIONS[name]}")
