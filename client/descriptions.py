"""Immutable descriptions of topics, groups and nodes."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from quorumlog.records import TopicPartition


@dataclass(frozen=True, slots=True)
class PartitionDescription:
    """A partition's leader (None if unknown) and the nodes that hold its replicas."""

    partition: int
    leader: int | None
    leader_address: str
    leader_epoch: int
    replicas: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ConfigEntry:
    """One setting of a topic."""

    name: str
    value: str
    is_default: bool
    help: str


@dataclass(frozen=True, slots=True)
class TopicDescription:
    """A topic. `configs` holds the overrides; `config_entries` holds all settings, and only `describe` fills it."""

    name: str
    topic_id: bytes
    partitions: tuple[PartitionDescription, ...]
    configs: Mapping[str, str] = field(default_factory=dict)
    config_entries: tuple[ConfigEntry, ...] = ()
    created_at_ms: int = field(default=0, compare=False)
    """When it was created or restored, in Unix milliseconds. A full restore keeps the id."""
    mirrored: bool = False
    """Whether a mirror copies it from another cluster, and it is not promoted yet."""


@dataclass(frozen=True, slots=True)
class TopicHolder:
    """A reader that has not read records which would otherwise be deleted."""

    kind: str
    """group, share group, queue, archive, MQTT session or shared subscription."""
    name: str
    """Empty if the user may not describe the reader."""
    cause: str
    """What would delete the records: age, queue, archiver or mirror."""
    partitions: tuple[int, ...]
    records: int
    size_bytes: int
    """On each replica."""
    oldest_ms: int
    """When the oldest record was appended, in Unix milliseconds."""
    stops_writes: bool
    """Whether the topic refuses writes because of it, since a disk is nearly full."""
    release_command: str
    """The command that gives up the reader's backlog."""


@dataclass(frozen=True, slots=True)
class TopicHolders:
    """The readers that are furthest behind in a topic's partitions, the largest first."""

    holders: tuple[TopicHolder, ...]
    unknown_partitions: tuple[int, ...]
    """Those whose leaders have not answered."""


@dataclass(frozen=True, slots=True)
class GroupSummary:
    """One consumer group in a list. `state`: empty, stable or assigning."""

    group: str
    state: str
    members: int


@dataclass(frozen=True, slots=True)
class MemberDescription:
    """A group member, with the partitions that it owns and those that it has yet to release."""

    member_id: str
    client_id: str
    member_epoch: int
    topics: tuple[str, ...]
    owned: tuple[TopicPartition, ...]
    releasing: tuple[TopicPartition, ...]
    protocol: str = "grpc"
    """The member's protocol: grpc or kafka."""


@dataclass(frozen=True, slots=True)
class GroupOffset:
    """A group's progress in one partition.

    `offset` is the next record to consume, or None if nothing is committed. `lag` counts the records from there to the
    high watermark. It counts from the log's start if nothing is committed or `offset` has been deleted, and from the
    point of divergence if a recovery dropped records before `offset`.

    `missed` counts the records that a set retention or an explicit deletion has removed before the group had committed
    them. It stays when the group moves on.

    `archived` is the part of `lag` that is only in an archive, which the nodes do not serve.

    `start` is where the group goes on in a partition without a commit, if that is known. `lag` then counts from there.
    """

    topic: str
    partition: int
    offset: int | None
    high_watermark: int
    lag: int
    missed: int = 0
    archived: int = 0
    start: int | None = None


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """One consumer group, its members and its progress."""

    group: str
    state: str
    group_epoch: int
    members: tuple[MemberDescription, ...]
    offsets: tuple[GroupOffset, ...]

    @property
    def lag(self) -> int:
        """Records not yet consumed, over all partitions."""
        return sum(entry.lag for entry in self.offsets)

    @property
    def archived(self) -> int:
        """The part of the lag that only an archive has, over all partitions."""
        return sum(entry.archived for entry in self.offsets)

    @property
    def missed(self) -> int:
        """Records that were deleted before they were consumed, over all partitions."""
        return sum(entry.missed for entry in self.offsets)


@dataclass(frozen=True, slots=True)
class PeerDescription:
    """A leader's view of one other replica."""

    node_id: int
    match_index: int
    state: str
    alive: bool


@dataclass(frozen=True, slots=True)
class CompactionStatus:
    """How far a partition is compacted. The records below `offset` take `size_bytes`.

    On the leader, `progress` goes from 0 to 1 during a pass, and `problem` says why none can run.
    """

    offset: int
    size_bytes: int
    passes: int
    progress: float | None
    problem: str


@dataclass(frozen=True, slots=True)
class ReplicaDescription:
    """One replica, as its node sees it. `leader` is None if unknown. `counting` is False during repair.

    `voters`, `learners` and, during a change, `outgoing` are the Raft membership. `wanted` is the target assignment,
    preferred leader first. All hold node ids. `last_term` is the term of the last entry.
    """

    group_id: int
    topic: str
    partition: int
    role: str
    leader_epoch: int
    leader: int | None
    commit_index: int
    last_index: int
    first_index: int
    log_start_offset: int
    high_watermark: int
    log_end_offset: int
    size_bytes: int
    peers: tuple[PeerDescription, ...]
    counting: bool
    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()
    wanted: tuple[int, ...] = ()
    damaged_entries: int = 0
    last_term: int = 0
    compaction: CompactionStatus | None = None


@dataclass(frozen=True, slots=True)
class StorageDescription:
    """A node's disk usage, and its counts of syncs and damaged entries since it started.

    `scrubbed_seconds_ago` is the time since the last complete scrub, or None before the first.
    `reclaimable_bytes` is the part of `size_bytes` that deleted records still take.
    """

    size_bytes: int
    disk_free_bytes: int
    syncs: int
    synced_bytes: int
    uptime_seconds: float
    scrubbed_seconds_ago: float | None = None
    damage_found: int = 0
    entries_mended: int = 0
    reclaimable_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class Finding:
    """A result of a node's health checks. `severity` is INFO, WARNING or PROBLEM.

    `code` names the cause, such as DISK_FULL, and stays the same when the wording changes.
    `node_ids` are the nodes that `subject` names.
    """

    severity: str
    subject: str
    message: str
    fix: str
    code: str = "UNKNOWN"
    node_ids: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class NodeUsage:
    """A node's totals since it started. `loop_iterations` is 0 if its event loop does not report them."""

    cpu_seconds: float
    peer_messages: int
    loop_iterations: int


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A node's own status, or the reason why it did not answer.

    `state` is waiting, joining, member, repair or stopping; or starting or unreachable, with the reason in `error`.
    `heard_lately` lists the nodes that it has heard from within the time of a restart. While `catching_up` is true, it
    still lacks entries from before its start: do not stop another node.
    """

    node_id: int
    address: str
    host: str
    rack: str
    state: str
    version: str = ""
    incarnation: bytes = b""
    replicas: tuple[ReplicaDescription, ...] = ()
    findings: tuple[Finding, ...] = ()
    storage: StorageDescription | None = None
    error: str = ""
    draining: bool = False
    heard_lately: tuple[int, ...] = ()
    catching_up: bool = False
    feature_level_max: int | None = None
    """The highest cluster feature level that its version supports."""
    usage: NodeUsage | None = None

    @property
    def reachable(self) -> bool:
        """Whether the node answered."""
        return not self.error


@dataclass(frozen=True, slots=True)
class Recovery:
    """The result, or the preview, of recovering a partition from one replica.

    Records from `first_offset_in_doubt` on may be lost, or may be present although they were never acknowledged.
    `from_folder` names the quarantined database, if one was used. `damaged_entries` counts unreadable entries before
    that offset; their records are lost too, unless another replica that has them returns.
    """

    topic: str
    partition: int
    from_node: int
    last_index: int
    first_offset_in_doubt: int
    from_folder: str | None = None
    damaged_entries: int = 0


@dataclass(frozen=True, slots=True)
class PlacementChange:
    """A partition's replicas before and after a reassignment, preferred leader first."""

    topic: str
    partition: int
    before: tuple[int, ...]
    after: tuple[int, ...]
    size_bytes: int | None = field(default=None, compare=False)
    """The size of one replica, if it is known."""

    @property
    def copy_bytes(self) -> int | None:
        """How much the change copies, to all new replicas together."""
        return None if self.size_bytes is None else self.size_bytes * len(set(self.after) - set(self.before))


@dataclass(frozen=True, slots=True)
class MovingPartition:
    """A partition that is being reassigned or lacks replicas. The metadata group appears as `__cluster`.

    `replicas` is the target assignment, preferred leader first. The nodes in `leaving` keep their replica until the
    move is complete (`settled`). `replicas_wanted` exceeds the length of `replicas` while there are too few nodes.
    """

    topic: str
    partition: int
    replicas: tuple[int, ...]
    leaving: tuple[int, ...]
    replicas_wanted: int
    settled: bool
    before: tuple[int, ...] = field(default=(), compare=False)
    """The replicas from before the move. Reassigning the partition to them cancels it."""
    left_bytes: int | None = field(default=None, compare=False)
    """How much is still to be copied, if that is known."""
    paused_on: tuple[int, ...] = field(default=(), compare=False)
    """The nodes that are not being copied to, because they are short of disk space."""


@dataclass(frozen=True, slots=True)
class NodeDescription:
    """A node as the cluster knows it."""

    node_id: int
    address: str
    host: str
    rack: str


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The status of all nodes. `leader` is the metadata leader, if known.

    `moving` comes from that leader, or from another node if it does not answer.
    """

    cluster_id: bytes
    leader: int | None
    nodes: tuple[NodeStatus, ...]
    moving: tuple[MovingPartition, ...] = ()
    feature_level: int | None = None
    """Which features are turned on; `client.cluster.upgrade` raises it."""
    moving_seconds_left: float | None = None
    """An estimate of when all of `moving` will be copied. None if that makes no progress, or has just begun."""


@dataclass(frozen=True, slots=True)
class TransactionDescription:
    """An unfinished transaction. Its `state` is open, committing or aborting."""

    transactional_id: str
    state: str
    age_seconds: float
    timeout_seconds: float
    partitions: tuple[TopicPartition, ...]
    groups: tuple[str, ...]
