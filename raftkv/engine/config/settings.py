"""Defines all settings of a node: each field of `Config` is one, with its default, allowed values and help.

The TOML keys, environment variables and command-line flags are derived from these fields, see `sources`. A
`Config` is always valid: constructing it fills in derived values and checks everything.
"""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass, replace

from raftkv.engine.config.addresses import (
    INVITATION,
    PEER_PORT_OFFSET,
    PORT_MAX,
    Member,
    Members,
    address_to_join,
)
from raftkv.engine.config.tls import TlsSettings
from raftkv.engine.config.values import (
    LOG_LEVELS,
    Choice,
    Flag,
    Integer,
    ModuleLevels,
    Number,
    Password,
    Size,
    Text,
)
from raftkv.engine.config.values import setting_field as _setting
from raftkv.engine.status import ClientPorts
from raftkv.raft.types import RaftConfig

#: The Redis version whose replies raftkv gives. Clients read it to know which commands they can use.
REDIS_VERSION = "7.2.4"

_MINUTE_MS = 60_000
_MB = 1 << 20
_GB = 1 << 30
_TB = 1 << 40

#: Maximum size of a write: the largest value of `command_bytes_max`.
_COMMAND_BYTES_MAX = 512 * _MB
#: Maximum payload of a log entry, on every node. It does not depend on `command_bytes_max`: nodes restart one
#: after the other with a new value, and an entry that one of them can't receive would block all later writes.
ENTRY_BYTES_MAX = _GB + _MB - (1 << 10)
#: One chunk per second. At much lower rates, the leader would abandon followers that wait for a chunk.
_SNAPSHOT_RATE_MIN = 256 << 10
_INT64_MAX = (1 << 63) - 1


class ConfigError(Exception):
    """A setting is invalid. `key` is "" if the error is not about a single setting.

    `source` says where the value came from, such as a file's name, "environment RAFTKV_X" or "--x".
    """

    def __init__(self, reason: str, *, key: str = "", source: str = "") -> None:
        super().__init__(": ".join(part for part in (source, key, reason) if part))
        self.reason = reason
        self.key = key


_MILLISECONDS = Integer(1, 10 * _MINUTE_MS)
_SECONDS = Integer(0, (1 << 31) - 1)
_ANY_PORT = Integer(0, 65535)
_ANY_SIZE = Size(1 << 10, _TB)


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(TlsSettings):
    """The settings of one node. Raises ConfigError if they contradict each other."""

    # -- this node and the other members --

    node_id: int = _setting(1, Integer(1, 65535), "id of this node, fixed once its data directory exists")
    #: Ordered by id. If no source sets it, `__init__` sets it to this node alone.
    members: tuple[Member, ...] = _setting(
        (), Members(), "all members of the cluster, including this node; the same on every node"
    )
    #: HOST:PORT[@PEER_PORT] of any member, or "invitation". PEER_PORT is PORT + 10000 by default. The node
    #: gets its id and the members from the cluster. Leave this set after it has joined.
    join: str = _setting(
        "",
        Text(may_be_empty=True),
        "HOST:PORT[@PEER_PORT] of a member to join, or 'invitation' to wait for `raftkv member add`",
    )
    join_in_place_of: int = _setting(
        0, Integer(0, 65535), "id of the voter that the joining node replaces; 0: none"
    )
    join_as_learner: bool = _setting(
        False, Flag(), "the joining node receives all data, but does not vote until it is promoted"
    )
    #: The cluster only rises to the lowest level that a member reports, so one node with this setting is
    #: enough. Until the level rises, every node can go back to the previous release.
    cluster_level_max: int = _setting(
        65535,
        Integer(1, 65535),
        "newest level that the cluster may rise to, so that nodes can go back to an older release",
    )
    bind: str = _setting(
        "127.0.0.1",
        Text(),
        "address to listen on; beyond loopback it needs requirepass and cluster_secret_file",
        redis="bind",
    )
    port: int = _setting(7001, _ANY_PORT, "port for clients without TLS; 0: none", redis="port")
    standalone_port: int = _setting(0, _ANY_PORT, "port for clients without cluster support; 0: none")
    sentinel_port: int = _setting(
        0, _ANY_PORT, "port that tells Sentinel clients the leader's standalone port; 0: none"
    )
    sentinel_name: str = _setting("mymaster", Text(), "name of the master that Sentinel clients ask for")
    sentinel_auth: bool = _setting(False, Flag(), "Sentinel clients must log in, as on the other ports")
    http_port: int = _setting(
        0, _ANY_PORT, "port for health checks, metrics, the API and the console; 0: none"
    )
    http_bind: str = _setting(
        "", Text(may_be_empty=True), "address that `http_port` listens on, if not `bind`"
    )
    http_hosts: str = _setting(
        "",
        Text(may_be_empty=True),
        "more names under which browsers reach `http_port`, as HOST[:PORT], separated by commas",
        is_runtime=True,
    )
    http_metrics_open: bool = _setting(False, Flag(), "/metrics needs no login", is_runtime=True)
    #: `__init__` replaces 0 by `port` + 10000.
    peer_port: int = _setting(0, _ANY_PORT, "port for the other nodes; 0: port + 10000", redis="cluster-port")
    #: The address that clients and other nodes use for this node. `__init__` replaces "" and 0 by the values
    #: in `members`, or else by `bind`, `port` and `peer_port`. Invariant: `members` has the same values.
    announce_host: str = _setting(
        "",
        Text(may_be_empty=True),
        "host name or address that clients are redirected to; by default as in members, else bind",
        redis="cluster-announce-ip",
    )
    announce_port: int = _setting(
        0,
        _ANY_PORT,
        "port that clients are redirected to; 0: as in members, else port",
        redis="cluster-announce-port",
    )
    announce_peer_port: int = _setting(
        0,
        _ANY_PORT,
        "port that the other nodes connect to; 0: as in members, else peer_port",
        redis="cluster-announce-bus-port",
    )
    protected_mode: bool = _setting(
        True, Flag(), "refuse to listen beyond loopback without password and secret", redis="protected-mode"
    )
    #: A path, or "environment" if RAFTKV_CLUSTER_SECRET holds the secret itself. "" means that there is none.
    cluster_secret_file: str = _setting(
        "", Text(may_be_empty=True), "file with the secret that all nodes share; SIGHUP reads it again"
    )
    requirepass: str = _setting(
        "",
        Password(),
        "password for clients; a change applies to new connections",
        redis="requirepass",
        is_runtime=True,
        is_secret=True,
    )
    #: A running node keeps the file's password in `requirepass`.
    requirepass_file: str = _setting(
        "", Text(may_be_empty=True), "file whose first line is requirepass; SIGHUP reads it again"
    )
    reset_default_user: bool = _setting(
        False, Flag(), "on this node, the default user has all rights and requirepass, whatever ACL has set"
    )

    # -- the process --

    data_dir: str = _setting("./raftkv-data", Text(), "data directory; created if missing", redis="dir")
    loop: str = _setting("uvloop", Choice(("uvloop", "asyncio")), "event loop")
    log_level: str = _setting(
        "info",
        Choice(LOG_LEVELS),
        "lowest level that is logged",
        redis="loglevel",
        is_runtime=True,
    )
    log_levels: str = _setting("", ModuleLevels(), "exceptions to log_level", is_runtime=True)
    log_format: str = _setting("text", Choice(("text", "json")), "format of log lines", is_runtime=True)

    # -- Raft's timing, the same on every member --

    #: A leader's lease lasts less than one election timeout.
    election_timeout_ms: int = _setting(
        500,
        Integer(50, 10 * _MINUTE_MS),
        "a follower starts an election after one to two times this long without a leader",
    )
    heartbeat_interval_ms: int = _setting(
        100,
        Integer(5, _MINUTE_MS),
        "time between two heartbeats of the leader; at most half of election_timeout_ms",
    )
    busy_ms_max: int = _setting(
        30_000,
        Integer(1000, 10 * _MINUTE_MS),
        "longest time that a node may compute without a pause; then it loses its role and is killed",
        is_runtime=True,
    )
    clock_drift_percent: int = _setting(
        5, Integer(0, 50), "largest difference between the rates of two nodes' clocks; reads rely on it"
    )

    # -- requests --

    request_timeout_ms: int = _setting(
        5000,
        _MILLISECONDS,
        "longest wait for the outcome of a request, not counting long work; then a write gets -UNKNOWN",
        is_runtime=True,
    )
    leader_wait_ms: int = _setting(
        5000,
        Integer(0, 10 * _MINUTE_MS),
        "longest wait for a leader; then requests get -CLUSTERDOWN, or -LOADING on the standalone port",
        is_runtime=True,
    )
    gather_ms: float = _setting(
        5.0,
        Number(0, 1000),
        "longest time that writes are gathered into one log entry while others are replicated",
        is_runtime=True,
    )
    #: A write needs up to nine times this much memory on every node.
    command_bytes_max: int = _setting(
        80 * _MB,
        Size(1 << 10, _COMMAND_BYTES_MAX),
        "largest request or transaction, and the most that one changes, collects and returns",
    )

    # -- clients --

    clients_max: int = _setting(
        10_000,
        Integer(1, 1_000_000),
        "largest number of client connections",
        redis="maxclients",
        is_runtime=True,
    )
    hello_version: str = _setting(
        REDIS_VERSION,
        Choice((REDIS_VERSION, "7.4.0")),
        "Redis version that HELLO reports; the cache of redis-py needs 7.4.0, which adds no commands",
        is_runtime=True,
    )
    #: A client that waits for a reply is not idle.
    idle_timeout_s: int = _setting(
        0, _SECONDS, "idle clients are closed after this time; 0: never", redis="timeout", is_runtime=True
    )
    #: TCP sends three probes at intervals of a third of this time. Applies to new connections.
    tcp_keepalive_s: int = _setting(
        300,
        _SECONDS,
        "silence after which TCP checks whether a client still exists; 0: never",
        redis="tcp-keepalive",
        is_runtime=True,
    )
    #: Parsing a request, and hashing its keys, can't pause. With Redis's 1 GB and 512 MB, it took seconds.
    query_buffer_bytes_max: int = _setting(
        128 * _MB,
        Size(_MB, _TB),
        "requests of one client that were received and have not started",
        redis="client-query-buffer-limit",
        is_runtime=True,
    )
    clients_bytes_max: int = _setting(
        256 * _MB,
        Size(0, _TB),
        "buffered requests and replies of all clients, above which the largest are closed; 0 for no limit",
        redis="maxmemory-clients",
        is_runtime=True,
    )
    bulk_bytes_max: int = _setting(
        64 * _MB,
        Size(_MB, _TB),
        "largest key, value or argument; raise command_bytes_max and query_buffer_bytes_max with it",
        redis="proto-max-bulk-len",
        is_runtime=True,
    )
    output_buffer_bytes_max: int = _setting(
        256 * _MB,
        Size(0, _TB),
        "unread replies of a client, in bytes, above which it is disconnected; 0: no limit",
        is_runtime=True,
    )
    output_buffer_soft_bytes_max: int = _setting(
        0, Size(0, _TB), "the same limit, but only after output_buffer_soft_s; 0: none", is_runtime=True
    )
    output_buffer_soft_s: int = _setting(
        0, _SECONDS, "time that a client may exceed output_buffer_soft_bytes_max", is_runtime=True
    )

    # -- replication --

    uncommitted_bytes_max: int = _setting(
        64 * _MB, Size(_MB, _TB), "memory of unanswered writes; beyond it, clients wait"
    )

    snapshot_rate_bytes_max: int = _setting(
        64 * _MB,
        Size(0, _TB),
        "snapshot bytes that the leader sends per second, to all nodes together; 0: no limit",
    )

    # -- memory and disk --

    log_cache_bytes_max: int = _setting(
        32 * _MB, _ANY_SIZE, "recent log entries kept in memory for followers that are slightly behind"
    )
    cache_bytes_max: int = _setting(256 * _MB, _ANY_SIZE, "cache of keys and values in memory")
    block_cache_bytes: int = _setting(
        64 * _MB, Size(_MB, _TB), "RocksDB's cache of blocks of the data's files"
    )
    write_buffer_bytes: int = _setting(
        64 * _MB, Size(_MB, _GB), "RocksDB's buffer for data that is not flushed; there are up to four"
    )
    flush_commands_max: int = _setting(
        100_000,
        Integer(1, 1 << 40),
        "writes applied between two flushes of the data; a restart replays at most about as many",
    )
    #: Only flushed entries can be dropped from the log.
    flush_bytes_max: int = _setting(
        32 * _MB, _ANY_SIZE, "size of the rows that are stored between two flushes of the data"
    )
    log_tail_bytes: int = _setting(
        32 * _MB,
        _ANY_SIZE,
        "flushed entries kept in the log for nodes that were away; others receive a snapshot",
        is_runtime=True,
    )
    #: The log only grows this large if a flush or a snapshot does not finish.
    log_warn_bytes: int = _setting(
        4 * _GB, _ANY_SIZE, "size of the log from which the node logs a warning", is_runtime=True
    )
    disk_free_min: int = _setting(
        256 * _MB,
        Size(0, _TB),
        "space left free besides room to compact, at most a quarter of the disk; 0: never refuse writes",
        is_runtime=True,
    )
    disk_stall_ms: int = _setting(
        2000,
        Integer(0, 10 * _MINUTE_MS),
        "a node with a slower fsync hands leadership over; at least 500; 0: never",
        is_runtime=True,
    )
    loop_stall_ms: int = _setting(
        30_000,
        Integer(0, 10 * _MINUTE_MS),
        "a process whose event loop hangs for longer is killed; at least 1000; 0: never",
    )
    debug_sync_delay_ms: int = _setting(
        0, Integer(0, 10 * _MINUTE_MS), "delay of fsyncs, for tests", is_runtime=True, is_hidden=True
    )
    slice_ms: int = _setting(
        3,
        Integer(1, 1000),
        "time that long commands use the event loop before other clients are served",
        is_runtime=True,
    )
    script_ms_max: int = _setting(
        5000,
        Integer(0, 10 * _MINUTE_MS),
        "processor time after which a script is undone; at most two thirds of busy_ms_max; 0: that much",
        redis="lua-time-limit",
        is_runtime=True,
    )
    command_modules: str = _setting(
        "", Text(may_be_empty=True), "Python files or modules that define more commands, separated by commas"
    )

    # -- monitoring --

    #: Below 1000, every command is timed, which takes as long as running a short command.
    slowlog_slower_than_us: int = _setting(
        10_000,
        Integer(-1, _INT64_MAX),
        "commands that take longer are kept in the slow log, in microseconds; -1: none",
        redis="slowlog-log-slower-than",
        is_runtime=True,
    )
    slowlog_count_max: int = _setting(
        128,
        Integer(0, 10_000),  # SLOWLOG GET returns them in one step, and each can have 5 KB
        "number of commands in the slow log",
        redis="slowlog-max-len",
        is_runtime=True,
    )
    slow_request_ms: int = _setting(
        500,
        Integer(0, 3_600_000),
        "writes that take this long from submission to reply are logged, and kept in the slow log; 0: none",
        is_runtime=True,
    )
    latency_threshold_ms: int = _setting(
        0,
        Integer(0, _INT64_MAX),
        "events that take longer are recorded for LATENCY; 0: none",
        redis="latency-monitor-threshold",
        is_runtime=True,
    )

    def __post_init__(self) -> None:
        _check_bind(self)
        _fill_ports(self)
        _fill_announced(self)
        _check_members(self)
        _check_http(self)
        _check_script_time(self)
        _check_sentinel(self)
        self.check_engine()

    def check_engine(self) -> None:
        """Check the settings that the library has too. Raises ConfigError."""
        _check_sizes(self)
        _check_join(self)
        for key, reason in self.needed_for_tls():
            if not getattr(self, key):
                raise ConfigError(f"must be set, because {reason}", key=key)

    @property
    def member(self) -> Member:
        """This node's entry in `members`."""
        return next(member for member in self.members if member.node_id == self.node_id)

    @property
    def other_members(self) -> tuple[Member, ...]:
        """All members except this node."""
        return tuple(member for member in self.members if member.node_id != self.node_id)

    @property
    def client_ports(self) -> ClientPorts:
        """The optional ports for clients, as this node announces them."""
        return ClientPorts(
            tls=self.tls_port and (self.announce_tls_port or self.tls_port),
            standalone=self.standalone_port,
            tls_standalone=self.tls_standalone_port,
            sentinel=self.sentinel_port,
            tls_sentinel=self.tls_sentinel_port,
        )

    @property
    def http_host_names(self) -> list[str]:
        return self.http_hosts.lower().replace(",", " ").split()

    @property
    def peer_bind(self) -> str:
        """The address that the peer port listens on.

        A protected node that is a cluster of its own may have no cluster secret. Only this machine can reach
        its peer port then.
        """
        if is_loopback(self.bind) or self.cluster_secret_file or not self.protected_mode:
            return self.bind
        return "::1" if ":" in self.bind else "127.0.0.1"

    def how_to_replace(self, node_id: str) -> str:
        """Return the end of a sentence that tells how to replace this node, whose id is given."""
        join = self.join if self.join not in ("", INVITATION) else "HOST:PORT"
        if self.other_members:
            other = self.other_members[0]
            has_usual_ports = other.peer_port == other.port + PEER_PORT_OFFSET
            join = other.address if has_usual_ports else f"{other.address}@{other.peer_port}"
        return (
            f"start a new node in its place: `raftkv serve --join {join} --join-in-place-of {node_id}"
            f" --data-dir {self.data_dir}`, with the same settings except for node_id and members"
        )

    def with_node_id(self, node_id: int) -> Config:
        """Return these settings with the id that the cluster assigned to this node when it joined."""
        return replace(self, node_id=node_id, members=(replace(self.member, node_id=node_id),))

    @property
    def work_ms_max(self) -> int:
        """Real time after which a script is undone. The rest of `busy_ms_max` is left for its replication."""
        return self.busy_ms_max * 2 // 3

    def raft_config(self) -> RaftConfig:
        """Return the settings of the Raft core, with `members` as the voters."""
        return RaftConfig(
            node_id=self.node_id,
            voters=tuple(member.node_id for member in self.members),
            election_timeout_ms=self.election_timeout_ms,
            heartbeat_interval_ms=self.heartbeat_interval_ms,
            busy_ms_max=self.busy_ms_max,
            clock_drift_percent=self.clock_drift_percent,
            entry_bytes_max=ENTRY_BYTES_MAX,
            uncommitted_bytes_max=self.uncommitted_bytes_max,
            log_cache_bytes_max=self.log_cache_bytes_max,
        )


def is_loopback(host: str) -> bool:
    """True if `host` is only reachable from this machine. Of all names, only localhost is recognized."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _fill_ports(config: Config) -> None:
    if not config.port and not config.tls_port:
        raise ConfigError("can only be 0 if tls_port is set", key="port")
    if not config.peer_port and not config.port and config.members:
        own_ports = [member.peer_port for member in config.members if member.node_id == config.node_id]
        object.__setattr__(config, "peer_port", own_ports[0] if own_ports else 0)
    if not config.peer_port:
        port = config.port or config.tls_port
        if port + PEER_PORT_OFFSET > PORT_MAX:
            raise ConfigError(
                f"must be set, because the default, port + {PEER_PORT_OFFSET}, is above {PORT_MAX}",
                key="peer_port",
            )
        object.__setattr__(config, "peer_port", port + PEER_PORT_OFFSET)
    if config.standalone_port and config.standalone_port in (config.port, config.peer_port):
        raise ConfigError("must differ from port and peer_port", key="standalone_port")
    taken = [config.port, config.standalone_port, config.peer_port, config.http_port]
    for key in ("tls_port", "tls_standalone_port", "sentinel_port", "tls_sentinel_port"):
        if (port := getattr(config, key)) and port in taken:
            raise ConfigError("must differ from the other ports", key=key)
        taken.append(port)


def _fill_announced(config: Config) -> None:
    """Fill in the announced address, and `members` if it is empty: the node is a cluster of its own then."""
    own = next((member for member in config.members if member.node_id == config.node_id), None)
    derived = {
        "announce_host": own.host if own else config.bind,
        "announce_port": own.port if own else config.port or config.announce_tls_port or config.tls_port,
        "announce_peer_port": own.peer_port if own else config.peer_port,
    }
    for key, value in derived.items():
        announced = getattr(config, key)
        if not announced:
            object.__setattr__(config, key, value)
        elif own and announced != value:
            raise ConfigError(
                f"{announced!r} contradicts members, where node {own.node_id} has {value!r}: "
                "leave it out, or change members on every node",
                key=key,
            )
    if not config.members:
        host = config.announce_host
        port = config.announce_port
        peer_port = config.announce_peer_port
        if host in ("0.0.0.0", "::"):
            raise ConfigError(f"must be set, because clients can't connect to {host!r}", key="announce_host")
        object.__setattr__(config, "members", (Member(config.node_id, host, port, peer_port=peer_port),))


def _check_members(config: Config) -> None:
    ids = [member.node_id for member in config.members]
    for node_id in ids:
        if ids.count(node_id) > 1:
            raise ConfigError(f"has two members with id {node_id}", key="members")
    if config.node_id not in ids:
        listed = ", ".join(str(node_id) for node_id in sorted(ids))
        raise ConfigError(f"{config.node_id} is not among the members' ids ({listed})", key="node_id")
    if config.port == config.peer_port:
        raise ConfigError(f"{config.peer_port} is already the port for clients (port)", key="peer_port")
    taken: dict[str, str] = {}
    for member in config.members:
        for address, use in ((member.address, "clients"), (member.peer_address, "peers")):
            here = f"member {member.node_id}'s address for {use}"
            if address in taken:
                raise ConfigError(f"uses {address} twice: as {taken[address]} and as {here}", key="members")
            taken[address] = here


def _check_bind(config: Config) -> None:
    if not config.protected_mode or is_loopback(config.bind):
        return
    needs_certificate = config.tls_auth_clients == "yes" and not (config.port or config.standalone_port)
    is_closed = config.requirepass or config.requirepass_file or needs_certificate
    missing = [] if is_closed else ["requirepass, the password of clients"]
    if not config.cluster_secret_file and (config.join or config.other_members):
        missing.append("cluster_secret_file, the secret of the nodes (`raftkv secret` prints one)")
    if missing:
        raise ConfigError(
            f"{config.bind!r} can be reached from other machines: set {' and '.join(missing)}. Or bind to "
            "127.0.0.1, or set protected_mode = false if the network is protected by other means",
            key="bind",
        )


def _check_http(config: Config) -> None:
    if not config.http_port:
        return
    if config.http_port in (config.port, config.standalone_port, config.peer_port):
        raise ConfigError("must differ from the other ports", key="http_port")
    host = config.http_bind or config.bind
    if config.protected_mode and not (is_loopback(host) or config.requirepass or config.requirepass_file):
        raise ConfigError(
            f"{host!r} can be reached from other machines: set requirepass, the password of clients",
            key="http_bind",
        )


def _check_sentinel(config: Config) -> None:
    reason = "must be set, because Sentinel clients are sent to it"
    if config.sentinel_port and not (config.standalone_port or config.tls_standalone_port):
        raise ConfigError(reason, key="standalone_port")
    if config.tls_sentinel_port and not config.tls_standalone_port:
        raise ConfigError(reason, key="tls_standalone_port")
    # Sentinel's events separate their fields by spaces.
    if " " in config.sentinel_name or not config.sentinel_name.isprintable():
        raise ConfigError("must not contain spaces or control characters", key="sentinel_name")


def _check_script_time(config: Config) -> None:
    """A longer script would outlast its leader's term, be lost, and depose another leader at each retry."""
    if config.script_ms_max > config.work_ms_max:
        raise ConfigError(
            f"{config.script_ms_max} needs a busy-ms-max of at least {-(-config.script_ms_max * 3 // 2)},"
            f" not {config.busy_ms_max}; set both on every node",
            key="script_ms_max",
        )


def _check_join(config: Config) -> None:
    if not config.join:
        return
    if config.other_members:
        raise ConfigError(
            "can't be combined with members: the cluster tells the joining node its members", key="join"
        )
    try:
        address_to_join(config.join)
    except ValueError as refusal:
        raise ConfigError(f"{config.join!r} is invalid: it {refusal}", key="join") from None


def _check_sizes(config: Config) -> None:
    """Check limits that the types of the settings can't express."""
    if 0 < config.snapshot_rate_bytes_max < _SNAPSHOT_RATE_MIN:
        raise ConfigError(
            f"{config.snapshot_rate_bytes_max} must be 0 or at least {_SNAPSHOT_RATE_MIN}",
            key="snapshot_rate_bytes_max",
        )
    if config.heartbeat_interval_ms * 2 > config.election_timeout_ms:
        raise ConfigError(
            f"{config.heartbeat_interval_ms} must be at most half of election_timeout_ms "
            f"({config.election_timeout_ms})",
            key="heartbeat_interval_ms",
        )
