"""Where COMMAND INFO and COMMAND DOCS of raftkv differ from those of Redis 7.2, and of 7.0."""

from __future__ import annotations

from typing import Final

_OWN_COMMANDS: Final = """
raft|info raft|members raft|add raft|remove raft|promote raft|replace raft|transfer raft|snapshot raft|compact
raft|clock raft|config raft|import raft|shard raft|shards
raft|digest raft|backup raft|help
"""
_FIELD_EXPIRY: Final = """
hexpire hpexpire hexpireat hpexpireat hexpiretime hpexpiretime httl hpttl hpersist hgetex hsetex
"""

_SLOT_MIGRATION: Final = "migrateslots getslotmigrations cancelslotmigrations"

_JSON_COMMANDS: Final = """
arrappend arrindex arrinsert arrlen arrpop arrtrim clear debug debug|help debug|memory del forget get merge
mget mset numincrby nummultby objkeys objlen resp set strappend strlen toggle type
"""

#: Commands that Redis 7.2 doesn't know.
NEW_COMMANDS: Final = {
    "once": "raftkv's own",
    "raft": "raftkv's own",
    **dict.fromkeys(_OWN_COMMANDS.split(), "raftkv's own"),
    **{f"json.{name}": "of the module RedisJSON" for name in _JSON_COMMANDS.split()},
    "sentinel": "only a Sentinel has it",
    **dict.fromkeys(("delex", "hgetdel", "msetex", "xackdel", "xdelex"), "came with Redis 8"),
    **dict.fromkeys(_FIELD_EXPIRY.split(), "came with Redis 7.4 or 8.0"),
    **dict.fromkeys(("digest", "increx", "xcfgset", "xidmprecord", "xnack"), "came with Redis 8"),
    **dict.fromkeys(("client|capa", "cluster|slot-stats", "script|show"), "came with Valkey 8"),
    **dict.fromkeys(("clusterscan", "delifeq"), "came with Valkey 9"),
    **{f"cluster|{name}": "came with Valkey 9" for name in _SLOT_MIGRATION.split()},
}
#: The `since` of arguments that Redis 7.2 doesn't know.
LATER_VERSIONS: Final = frozenset({"7.4.0", "8.0.0", "8.1.0", "8.2.0", "8.4.0", "8.6.0", "8.8.0", "9.0.0"})
#: Further commands that Redis 7.0 doesn't know.
NEW_IN_7_2: Final = frozenset({"client|no-touch", "client|setinfo", "cluster|myshardid", "waitaof"})

#: Commands whose arguments 7.2 names, nests or dates otherwise.
_OTHER_ARGUMENTS: Final = """
cluster|setslot
acl|cat bitcount bitfield bitfield_ro bitop bitpos client|list client|reply client|unblock
cluster|addslotsrange cluster|delslotsrange cluster|meet command|getkeys command|getkeysandflags config|get
config|set flushall flushdb function|flush geoadd geohash geopos georadius georadius_ro georadiusbymember
georadiusbymember_ro geosearch geosearchstore hello hmset hset lcs mset msetnx pfmerge psubscribe script|flush
shutdown sort sort_ro xadd xclaim xgroup|create xgroup|createconsumer xgroup|delconsumer xgroup|destroy
xgroup|setid xinfo|consumers xinfo|stream xreadgroup xsetid zadd zrange zrangebylex zrangebyscore zrangestore
zrank zrevrangebylex zrevrangebyscore zrevrank
"""

_POLICIES: Final = "7.2 says otherwise, or at all, how a cluster's clients put its replies together"
_IN_SCRIPTS: Final = "7.2 lets scripts call it"
_WHILE_LOADING: Final = "7.2 answers while it loads"
_ALONE: Final = "7.2 takes a command without arguments"
_WITH_SCORE: Final = "7.2 can answer the score, too"
_REFUSED: Final = "raftkv refuses it, and does not describe its options"

#: By command and field.
TABLE_DIFFERENCES: Final[dict[tuple[str, str], str]] = {
    ("client|kill", "arguments"): "raftkv describes no deprecations",
    ("cluster|replicate", "arity"): "raftkv gives its reason for Valkey's form with NO ONE, too",
    ("cluster|reset", "arguments"): _REFUSED,
    ("migrate", "arguments"): _REFUSED,
    ("module|loadex", "arguments"): _REFUSED,
    ("migrate", "key specs"): "raftkv refuses it, wherever its keys are",
    ("sinterstore", "key specs"): "Redis marks the target as read too, though it is only overwritten",
}

#: These apply only against Redis 7.0.
TABLE_FROM_7_0: Final[dict[tuple[str, str], str]] = {
    **{(name, "arguments"): "7.2 describes the arguments otherwise" for name in _OTHER_ARGUMENTS.split()},
    ("acl|deluser", "tips"): _POLICIES,
    ("acl|save", "tips"): _POLICIES,
    ("acl|setuser", "tips"): _POLICIES,
    ("blmove", "flags"): _IN_SCRIPTS,
    ("blpop", "flags"): _IN_SCRIPTS,
    ("brpop", "flags"): _IN_SCRIPTS,
    ("brpoplpush", "flags"): _IN_SCRIPTS,
    ("bzpopmax", "flags"): _IN_SCRIPTS,
    ("bzpopmin", "flags"): _IN_SCRIPTS,
    ("client|pause", "since"): "7.2 says 3.0.0",
    ("client|setname", "tips"): _POLICIES,
    ("cluster|shards", "flags"): _WHILE_LOADING,
    ("cluster|slots", "flags"): _WHILE_LOADING,
    ("command|getkeys", "arity"): _ALONE,
    ("command|getkeysandflags", "arity"): _ALONE,
    ("config|resetstat", "tips"): _POLICIES,
    ("config|rewrite", "tips"): _POLICIES,
    ("latency|reset", "tips"): _POLICIES,
    ("msetnx", "tips"): _POLICIES,
    ("randomkey", "tips"): _POLICIES,
    ("scan", "tips"): _POLICIES,
    ("wait", "flags"): _IN_SCRIPTS,
    ("zrank", "arity"): _WITH_SCORE,
    ("zrevrank", "arity"): _WITH_SCORE,
}
