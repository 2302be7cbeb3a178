"""Immutable values of the cluster metadata: nodes, topics, partitions and hosted Raft groups."""

from collections.abc import Mapping
from dataclasses import dataclass

from quorumlog.node.metadata.configs import codec_of
from quorumlog.proto import internal_pb2

CLUSTER_TOPIC = "__cluster"
CLUSTER_GROUP_ID = 1
"""The Raft group id of `__cluster`, which is not among the topics. Its first voters are in the bootstrap record."""
FIRST_GROUP_ID = 2
GROUPS_TOPIC = "__groups"
GROUPS_PARTITIONS = 16
"""Partitions of `__groups`, fixed at bootstrap. A consumer group's partition is murmur2(group) modulo this."""
GROUPS_TOPIC_ID = bytes(15) + b"\x01"
"""Topic id of `__groups`, the same in every cluster: it is created with the cluster and never created again."""
TRANSACTIONS_TOPIC = "__transactions"
"""Created on first use, with as many partitions as `__groups`."""
ID_BYTES = 16


@dataclass(frozen=True, slots=True)
class RegisteredNode:
    """A member of the cluster as it last registered. `host` and `rack` are empty if the node gave none.

    `incarnation` identifies the node's data folder. `admitted_at_version` is the first metadata version with this
    incarnation; 0 for the initial nodes. Admissions are ordered by version, not by log index, because an unsafe
    recovery may shorten the log of `__cluster`, so that indexes are reused. Versions are not reused: the recovery
    raises the metadata version above all those that were lost.
    """

    node_id: int
    incarnation: bytes
    client_address: str
    peer_address: str
    host: str
    rack: str
    admitted_at_version: int = 0
    endpoints: tuple[tuple[str, str], ...] = ()
    """Name and advertised address of each listener other than gRPC."""

    @classmethod
    def of(cls, descriptor: internal_pb2.NodeDescriptor) -> RegisteredNode:
        """Return the node that `descriptor` describes."""
        return cls(
            node_id=descriptor.node_id,
            incarnation=descriptor.incarnation,
            client_address=descriptor.client_address,
            peer_address=descriptor.peer_address,
            host=descriptor.host,
            rack=descriptor.rack,
            admitted_at_version=descriptor.admitted_at_version,
            endpoints=tuple((one.listener, one.address) for one in descriptor.endpoints),
        )

    def descriptor(self) -> internal_pb2.NodeDescriptor:
        """Return the stored form."""
        return internal_pb2.NodeDescriptor(
            node_id=self.node_id,
            incarnation=self.incarnation,
            client_address=self.client_address,
            peer_address=self.peer_address,
            host=self.host,
            rack=self.rack,
            admitted_at_version=self.admitted_at_version,
            endpoints=[internal_pb2.Endpoint(listener=name, address=address) for name, address in self.endpoints],
        )


@dataclass(frozen=True, slots=True)
class PlacedReplica:
    """A replica's assignment: its node and incarnation, and the index of the `__cluster` entry that assigned it."""

    node_id: int
    incarnation: bytes
    placed_at_index: int

    def is_wiped(self, nodes: Mapping[int, RegisteredNode]) -> bool:
        """Whether the replica was lost with its data folder: the node now has another incarnation."""
        return nodes[self.node_id].incarnation != self.incarnation


@dataclass(frozen=True, slots=True)
class Partition:
    """A partition and its target assignment.

    `placed` is the target assignment, the preferred leader first; `placement_version` starts at 0 and rises with each
    change of `placed`.

    `settled`: the leader has reported that the target configuration is committed. Until then the `leaving` replicas,
    which are outside the target, may still be members and keep their data. `replicas_wanted` exceeds the number of
    replicas while nodes are missing.

    `in_doubt`: the partition has not settled since an unsafe recovery of `__cluster`. That recovery may have lost the
    record of a reassignment, so the replicas could be on any node.

    `settled_era`: the recovery epoch in which the leader last reported the partition as settled. The epoch rises with
    each unsafe recovery of the partition's Raft group (see `era_of`), which makes the report out of date.

    `settled_at_index`: the index of that report in the `__cluster` log. Only replicas assigned at a lower index were
    voters at the time of the report.

    `lost_leader`: the node that was the preferred leader until it lost its data folder; 0 if there is none, or once no
    replica is missing.
    """

    partition: int
    group_id: int
    placed: tuple[PlacedReplica, ...]
    replicas_wanted: int
    placement_version: int = 0
    settled: bool = False
    leaving: tuple[PlacedReplica, ...] = ()
    in_doubt: bool = False
    settled_era: int = 0
    settled_at_index: int = 0
    lost_leader: int = 0

    @property
    def replicas(self) -> tuple[int, ...]:
        """Node ids of the target assignment, the preferred leader first."""
        return tuple(one.node_id for one in self.placed)

    @property
    def holders(self) -> set[int]:
        """Node ids of the assigned and the leaving replicas."""
        return {one.node_id for one in (*self.placed, *self.leaving)}

    @property
    def voted(self) -> tuple[PlacedReplica, ...]:
        """The replicas that were voters when the partition last settled."""
        return tuple(one for one in (*self.placed, *self.leaving) if one.placed_at_index < self.settled_at_index)

    @property
    def building(self) -> list[int]:
        """Node ids of the replicas that the current move adds."""
        if self.settled or self.placement_version == 0:
            return []
        return [one.node_id for one in self.placed if one not in self.voted]

    def may_be_on(self, node_id: int) -> bool:
        """Whether the group may have a replica on this node, under whichever incarnation."""
        return self.in_doubt or node_id in self.holders


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic. If it is deleted and created again, it gets a new id. `configs` holds only explicitly set values."""

    name: str
    topic_id: bytes
    configs: Mapping[str, str]
    partitions: tuple[Partition, ...]
    internal: bool
    created_at_ms: int
    restoring: bytes = b""
    """The id of the backup being restored into the topic, or empty. Only the restore may use the topic meanwhile."""
    restored_at_ms: int = 0
    """When a restore or a promotion opened the topic, or 0. For retention, none of its records is older than that."""
    first_producer_id: int = 0
    """Producers with lower ids may have written to an earlier topic of this name."""
    mirror: internal_pb2.TopicMirror | None = None
    """The mirror that copies the topic from another cluster. Kept after promotion, which ends the copying."""
    had_codec: bool = False
    """Whether the topic's `compression.type` was set to a codec in the past."""

    @property
    def leader_compressed(self) -> bool:
        """Whether the topic may hold batches compressed by a leader, with a codec that consumers did not choose."""
        return self.had_codec or bool(codec_of(self.configs))

    @property
    def mirrored(self) -> bool:
        """Whether the topic is still being copied from another cluster."""
        return self.mirror is not None and not self.mirror.promoted


@dataclass(frozen=True, slots=True)
class HostedGroup:
    """The metadata that a node needs to host a replica of a partition's Raft group."""

    group_id: int
    topic: str
    topic_id: bytes
    partition: int
    placed: tuple[PlacedReplica, ...]
    leaving: tuple[PlacedReplica, ...]
    placement_version: int
    settled: bool
    settled_era: int

    @property
    def replicas(self) -> tuple[int, ...]:
        """Node ids of the target assignment, the preferred leader first."""
        return tuple(one.node_id for one in self.placed)

    def placed_on(self, node_id: int, incarnation: bytes) -> PlacedReplica | None:
        """Return the replica that the target assignment gives to this incarnation of the node, or None."""
        for one in self.placed:
            if one.node_id == node_id and one.incarnation == incarnation:
                return one
        return None

    def names_another(self, node_id: int, incarnation: bytes) -> bool:
        """Whether an assigned or leaving replica on this node belongs to another incarnation."""
        return any(one.node_id == node_id and one.incarnation != incarnation for one in (*self.placed, *self.leaving))

    @property
    def votes_from_creation(self) -> bool:
        """Whether a replica created now is a voter, because it is one of the partition's initial replicas.

        This holds only while the assignment has never changed. A later replica is created empty, and learns from the
        Raft group's log whether it votes.
        """
        return self.placement_version == 0


def hosted_group(topic: Topic, partition: Partition) -> HostedGroup:
    """Return the group of one partition of `topic`."""
    return HostedGroup(
        group_id=partition.group_id,
        topic=topic.name,
        topic_id=topic.topic_id,
        partition=partition.partition,
        placed=partition.placed,
        leaving=partition.leaving,
        placement_version=partition.placement_version,
        settled=partition.settled,
        settled_era=partition.settled_era,
    )


def hosted_groups(topic: Topic) -> tuple[HostedGroup, ...]:
    """Return the groups of all partitions of `topic`, by partition."""
    return tuple(hosted_group(topic, partition) for partition in topic.partitions)
