"""The client's cache of topics, partitions, leaders and nodes. It does no IO, and may be stale at any time."""

from dataclasses import dataclass, field, replace
from typing import Protocol
from weakref import WeakSet

from quorumlog.descriptions import ConfigEntry, PartitionDescription, TopicDescription
from quorumlog.errors import QuorumlogError, from_wire
from quorumlog.proto import client_pb2 as pb


@dataclass(slots=True)
class Topic:
    """A cached topic. `leaders[partition]` is (address, leader epoch), or None if the leader is unknown."""

    name: str
    topic_id: bytes
    leaders: list[tuple[str, int] | None]
    description: TopicDescription
    catalogue_version: int = 0
    has_ordered_queue: bool = False

    @property
    def compacted(self) -> bool:
        """Whether its cleanup.policy includes compact."""
        return "compact" in self.description.configs.get("cleanup.policy", "")

    @property
    def max_message_bytes(self) -> int | None:
        """The topic's batch size limit in bytes; None if the topic does not set one."""
        own = self.description.configs.get("max.message.bytes", "")
        return int(own) if own.isdecimal() else None


class TopicListener(Protocol):
    """A producer or consumer that must learn of added partitions."""

    def _on_topic(self, topic: Topic) -> None: ...


@dataclass(slots=True)
class MetadataCache:
    """The cached metadata. `version` rises with every change, so that its users can tell when to look again."""

    cluster_id: bytes = b""
    topics: dict[str, Topic] = field(default_factory=dict)
    nodes: dict[int, pb.NodeInfo] = field(default_factory=dict)
    cluster_leader: str = ""
    version: int = 0
    catalogue_version: int = 0
    """The metadata version of the node that answered last."""
    listeners: WeakSet[TopicListener] = field(default_factory=WeakSet)
    """The producers and consumers to notify when a topic enters the cache or gains partitions."""

    def update(self, response: pb.MetadataResponse, address: str = "") -> dict[str, QuorumlogError]:
        """Merge the response of the node at `address`, and return its errors by topic.

        That node may be behind, so the cached data is kept in these cases:

        - The response names a leader with an older epoch.
        - The response comes from older metadata, and gives the topic a different id or fewer partitions.
        - The response has a retriable error for the topic.

        A cached leader is also kept if the node names no leader and has no replica of the partition. Such a node relies
        on the coordination plane (pysyncobj) to learn leaders. While the coordination plane is down, there may be no
        node that knows every leader.
        """
        self.version += 1
        self.catalogue_version = response.catalogue_version
        if response.cluster_id:
            self.cluster_id = response.cluster_id
        if response.nodes:
            self.nodes = {node.node_id: node for node in response.nodes}
        if response.cluster_leader.address:
            self.cluster_leader = response.cluster_leader.address
        asked = next((node.node_id for node in response.nodes if node.address == address), None)
        failed: dict[str, QuorumlogError] = {}
        for topic in response.topics:
            if topic.HasField("error") and topic.error.code != pb.OK:
                error = failed[topic.name] = from_wire(topic.error)
                if not error.retriable:
                    self.topics.pop(topic.name, None)
            else:
                self._update_topic(topic, response.catalogue_version, asked)
        return failed

    def _update_topic(self, topic: pb.TopicMetadata, catalogue_version: int, asked: int | None) -> None:
        known = self.topics.get(topic.name)
        if known is not None and known.topic_id != topic.topic_id:
            if catalogue_version < known.catalogue_version:
                return
            known = None
        count = max((partition.partition for partition in topic.partitions), default=-1) + 1
        if known is not None and count < len(known.leaders) and catalogue_version < known.catalogue_version:
            return  # the responding node has not heard of the added partitions yet
        leaders: list[tuple[str, int] | None] = [None] * count
        for partition in topic.partitions:
            number = partition.partition
            heard = (partition.leader.address, partition.leader.leader_epoch) if partition.leader.address else None
            believed = known.leaders[number] if known is not None and number < len(known.leaders) else None
            if heard is not None and believed is not None and believed[1] > heard[1]:
                heard = believed
            if heard is None and asked is not None and asked not in partition.replicas:
                heard = believed
            leaders[number] = heard
        if known is not None:
            catalogue_version = max(catalogue_version, known.catalogue_version)
        self.topics[topic.name] = Topic(
            topic.name, topic.topic_id, leaders, describe(topic), catalogue_version, topic.has_ordered_queue
        )
        if known is None or count > len(known.leaders):
            for listener in list(self.listeners):
                listener._on_topic(self.topics[topic.name])

    def stale_topics(self) -> list[str]:
        """Return the topics that were cached at a lower metadata version than that of the last response."""
        return [name for name, topic in self.topics.items() if topic.catalogue_version < self.catalogue_version]

    def description(self, topic: str) -> TopicDescription | None:
        """Return a topic's description with the currently cached leaders; None if it is unknown."""
        known = self.topics.get(topic)
        if known is None:
            return None
        node_ids = {node.address: node.node_id for node in self.nodes.values()}
        partitions = []
        for partition in known.description.partitions:
            address, epoch = known.leaders[partition.partition] or ("", 0)
            partitions.append(
                replace(partition, leader=node_ids.get(address), leader_address=address, leader_epoch=epoch)
            )
        return replace(known.description, partitions=tuple(partitions))

    def leader(self, topic: str, partition: int) -> str | None:
        """Return the address of a partition's leader, None where it is not known."""
        leader = self.leader_and_epoch(topic, partition)
        return leader[0] if leader is not None else None

    def leader_and_epoch(self, topic: str, partition: int) -> tuple[str, int] | None:
        """Return the address of a partition's leader and its epoch, None where it is not known.

        A partition number beyond the topic's count belongs to a deleted topic of the same name. Any of the new topic's
        leaders is then returned, since each can tell from the topic id that the old topic is gone.
        """
        known = self.topics.get(topic)
        if known is None:
            return None
        if partition >= len(known.leaders):
            return next(filter(None, known.leaders), None)
        return known.leaders[partition]

    def replicas(self, topic: str, partition: int) -> list[pb.NodeInfo]:
        """Return the nodes that hold a replica of a partition, as far as their addresses are known."""
        known = self.topics.get(topic)
        if known is None or partition >= len(known.description.partitions):
            return []
        nodes = (self.nodes.get(node_id) for node_id in known.description.partitions[partition].replicas)
        return [node for node in nodes if node is not None and node.address]

    def learn_leader(self, topic: str, partition: int, leader: pb.Leader) -> bool:
        """Cache a leader that an error named; returns whether the cache changed."""
        known = self.topics.get(topic)
        if known is None or partition >= len(known.leaders) or not leader.address:
            return False
        believed = known.leaders[partition]
        if believed is not None and (
            believed[1] > leader.leader_epoch or believed == (leader.address, leader.leader_epoch)
        ):
            return False
        known.leaders[partition] = (leader.address, leader.leader_epoch)
        self.version += 1
        return True

    def forget_leader(self, topic: str, partition: int, address: str) -> None:
        """Forget that `address` leads the partition. If the cached topic lacks that partition, forget the topic."""
        known = self.topics.get(topic)
        if known is None:
            return
        if partition >= len(known.leaders):
            del self.topics[topic]
            self.version += 1
            return
        believed = known.leaders[partition]
        if believed is not None and believed[0] == address:
            known.leaders[partition] = None
            self.version += 1

    def forget_node(self, address: str) -> None:
        """Forget all leaderships of an unresponsive node."""
        for topic in self.topics.values():
            for partition, leader in enumerate(topic.leaders):
                if leader is not None and leader[0] == address:
                    topic.leaders[partition] = None
        if self.cluster_leader == address:
            self.cluster_leader = ""
        self.version += 1

    def addresses(self) -> list[str]:
        """Return the advertised addresses of all nodes, those believed to be up first."""
        nodes = sorted(self.nodes.values(), key=lambda node: (not node.up, node.node_id))
        return [node.address for node in nodes if node.address]


def describe(topic: pb.TopicMetadata, entries: tuple[pb.ConfigEntry, ...] = ()) -> TopicDescription:
    """Convert a topic's protobuf metadata to the public `TopicDescription`."""
    return TopicDescription(
        name=topic.name,
        topic_id=topic.topic_id,
        partitions=tuple(
            PartitionDescription(
                partition=partition.partition,
                leader=partition.leader.node_id if partition.HasField("leader") else None,
                leader_address=partition.leader.address,
                leader_epoch=partition.leader.leader_epoch,
                replicas=tuple(partition.replicas),
            )
            for partition in sorted(topic.partitions, key=lambda partition: partition.partition)
        ),
        configs=dict(topic.configs),
        config_entries=tuple(ConfigEntry(entry.name, entry.value, entry.is_default, entry.help) for entry in entries),
        created_at_ms=topic.created_at_ms,
        mirrored=topic.mirrored,
    )
