"""What a node says about itself and its group, so that `verdict` can judge the group.

The command line gets a report from RAFT INFO JSON. Other nodes get it as the answer to a QUESTION of the peer
protocol, which has room for 16 KB. Later releases may add fields that have defaults.
"""

from __future__ import annotations

from msgspec import Struct


class MemberReport(Struct, array_like=True):
    """A member, as the reporting node sees it. The fields are those of `MemberStatus`."""

    node_id: int
    host: str
    port: int
    #: The member's client ports, in the order of `ADDRESS_KINDS`. 0 for a port that it does not have.
    ports: tuple[int, ...]
    suffrage: str
    zone: str

    # Only the leader knows the rest, except for `has_other_data`.

    #: True if the member has answered the leader within an election timeout.
    is_heard: bool
    #: True if the member has asked for a snapshot to replace its damaged state.
    is_corrupt: bool
    has_other_data: bool
    snapshot_percent: int | None
    clock_error_ms: int | None


#: The fields of `ClientPorts` that applications use, with their names for people.
ADDRESS_KINDS = {
    "standalone": "standalone",
    "tls_standalone": "standalone, TLS",
    "sentinel": "Sentinel",
    "tls_sentinel": "Sentinel, TLS",
    "tls": "cluster, TLS",
}


class NodeReport(Struct):
    """One node's account of its own state and of its Raft group: the reply to RAFT INFO JSON."""

    node_id: int
    #: The id of the node's Raft group, in hex digits.
    cluster_id: str
    #: The number of the node's shard. 0 in a cluster without shards.
    shard: int
    release: str
    pid: int

    #: "leader", "follower" or "candidate".
    role: str
    term: int
    leader_id: int | None
    #: True if the node serves as the leader, or has caught up with its leader.
    is_current: bool
    commit_index: int
    applied_index: int
    last_index: int

    #: The members of the group. They include the reporting node, even if it was removed.
    members: list[MemberReport]
    #: The voters, and in a joint membership also the old voters. Each list needs a majority.
    quorums: list[tuple[int, ...]]
    #: The members that have a grant to stop.
    drained_ids: list[int]
    #: This field and the next two are copied from `NodeStatus`, which explains them.
    cluster_version: int
    cluster_version_held_back_by: str
    time_lead_ms: int

    #: Why the node's state is damaged, or "". This field and the next four come from `HealthStatus`.
    corruption: str
    disk: str
    disk_free_bytes: int
    is_refusing_writes: bool
    is_commit_stalled: bool
    #: Why the node's shard waits for `raftkv shard repair`, and what to do, as a sentence without its
    #: subject. "" if no repair is needed.
    repair_advice: str
    #: The file or server from which `raftkv import` is reading. None without an import.
    import_source: str | None

    #: Number of keys in all databases.
    keys_count: int
    #: Size of the state and the log on disk.
    data_bytes: int
    #: Resident memory of the process.
    memory_bytes: int
    #: Number of client connections, without the one that has asked for this report.
    clients_count: int
    clients_max: int

    #: The settings of Raft's timing, by name.
    timing: dict[str, int]
    #: The ids of the voters that the node's setting `members` lacks.
    unlisted_voters: list[int]
    sentinel_name: str
    #: True if the node has a cluster_secret, but also accepts peers without that secret.
    is_open: bool
    #: Number of its connections to and from other nodes that have no TLS. None if `tls_cluster` is off.
    plain_links: int | None

    #: The last entry that `raftkv backup --follow` has reported as archived, and the backup's lag.
    archived_index: int = 0
    backup_lag_ms: int | None = None
    #: The failure that the backup agent has reported, if any.
    backup_failure: str | None = None

    @property
    def myself(self) -> MemberReport:
        return next(member for member in self.members if member.node_id == self.node_id)
