"""The cluster metadata: nodes, topics, target assignments and counters. Only commands of `__cluster` change it."""

import difflib
from dataclasses import replace
from itertools import islice

from quorumlog.node.metadata.amqp_topology import Topology
from quorumlog.node.metadata.assignment_index import AssignmentIndex
from quorumlog.node.metadata.changes import moved_on
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.mqtt_topics import creation_hint
from quorumlog.node.metadata.quotas import QuotaTable
from quorumlog.node.metadata.topics import (
    CLUSTER_GROUP_ID,
    FIRST_GROUP_ID,
    GROUPS_TOPIC,
    TRANSACTIONS_TOPIC,
    HostedGroup,
    Partition,
    RegisteredNode,
    Topic,
    hosted_group,
    hosted_groups,
)
from quorumlog.node.security.state import SecurityState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.errors import make_error
from quorumlog.proto.names import NAME_CHARACTERS_MAX

NAMES_COMPARED_MAX = 100
"""How many names are compared to suggest a spelling. The comparisons block the event loop."""


class CatalogueState:
    """The cluster metadata, as of the applied entries of `__cluster`.

    Invariants:

    - Every group id in use is below `next_group_id` and belongs to one partition.
    - Every replica, even a leaving one, is on a known node. It may belong to an earlier incarnation (data folder) of
      that node.
    - `voters` and `draining` contain only known nodes. After bootstrap there is at least one voter.
    - `catalogue_version` rises with every change of nodes or topics, and with a recovery. It does not rise when a group
      reports reaching its target assignment, or when `voters` changes.
    """

    def __init__(self) -> None:
        self.founding: internal_pb2.Founding | None = None
        self.nodes: dict[int, RegisteredNode] = {}
        self.topics: dict[str, Topic] = {}
        self.next_group_id = FIRST_GROUP_ID
        self.next_producer_id = 1
        self.catalogue_version = 0
        self.feature_level: int = FeatureLevel.BASE.value
        self.level_required: int = FeatureLevel.BASE.value
        """The feature level below which this node only replicates. Local to this process: `apply` never reads it."""
        self.voters: tuple[int, ...] = ()
        """The node ids of the target voters of `__cluster`. All other members are learners."""
        self.voters_version = 0
        self.quotas = QuotaTable()
        self.removed_nodes: set[int] = set()
        self.draining: set[int] = set()
        """The ids of the nodes that are being drained. They get no new replicas."""
        self.queues: dict[str, pb.Queue] = {}
        self.group_configs: dict[str, internal_pb2.GroupConfigs] = {}
        self.last_backup: pb.LastBackup | None = None
        self.amqp = Topology()
        self.security = SecurityState()
        self.assignments = AssignmentIndex()
        self.generation = 0
        """Rises whenever the whole state is replaced, to signal that anything may differ. Local to this process."""
        self.dead_letter_sources: dict[str, set[str]] = {}
        """Maps each dead-letter queue to the queues that send dead letters to it."""
        self.letter_sources: dict[str, pb.LetterSource] = {}
        """By name of an implicit dead-letter queue, which is also that of its topic: whose letters it holds."""
        self._queues_by_topic: dict[bytes, tuple[pb.Queue, ...]] = {}
        self._names_by_id: dict[bytes, str] = {}
        self._partitions_by_group: dict[int, tuple[str, int]] = {}

    @property
    def is_migrating(self) -> bool:
        """Whether this node must neither serve clients nor decide anything: see `broker/controller/migration.py`."""
        return self.feature_level < self.level_required

    @property
    def cluster_id(self) -> bytes:
        """The cluster's id (16 bytes); empty until bootstrap."""
        return self.founding.cluster_id if self.founding is not None else b""

    def require(self, needed: FeatureLevel, feature: str) -> pb.Error | None:
        """Return an error if the cluster's feature level is below `needed` or not known yet, or else None."""
        if self.founding is None:
            return make_error(pb.NOT_YET_AVAILABLE, "this node has not loaded the cluster metadata yet")
        if self.feature_level >= needed:
            return None
        return make_error(
            pb.UNSUPPORTED_VERSION,
            f"{feature} needs cluster feature level {needed}, but the cluster is at level {self.feature_level}",
            hint="install this version on every node, then run: quorumlog cluster upgrade",
        )

    def internal_topics(self) -> list[Topic]:
        """Return the internal topics created so far."""
        return [self.topics[name] for name in (GROUPS_TOPIC, TRANSACTIONS_TOPIC) if name in self.topics]

    def counts(self) -> dict[str, int]:
        """Return the cluster's usage by limit name. Internal topics and predeclared exchanges are not counted."""
        internal = self.internal_topics()
        return {
            "topics": len(self.topics) - len(internal),
            "partitions": len(self._partitions_by_group) - sum(len(topic.partitions) for topic in internal),
            "queues": len(self.queues) + len(self.amqp.transient) + len(self.amqp.streams),
            "exchanges": self.amqp.declared_exchanges,
            "bindings": self.amqp.binding_count,
        }

    def refuse_growth(self, **added: int) -> pb.Error | None:
        """Return an error if the `added` amounts, keyed as in `counts`, would exceed a limit."""
        counts = self.counts()
        return next(filter(None, (self.quotas.refuse_count(name, counts[name], added[name]) for name in added)), None)

    def topic(self, name: str) -> Topic | None:
        """Return the topic of this name, if there is one."""
        return self.topics.get(name)

    def topic_by_id(self, topic_id: bytes) -> Topic | None:
        """Return the topic of this id, if there is one."""
        name = self._names_by_id.get(topic_id)
        return self.topics[name] if name is not None else None

    def is_restoring(self, topic_id: bytes) -> bool:
        """Whether a topic is being restored from a backup."""
        topic = self.topic_by_id(topic_id)
        return topic is not None and bool(topic.restoring)

    def has_queue(self, queue: pb.Queue) -> bool:
        """Whether the queue still exists with the same id, and so was not deleted and recreated."""
        return queue.name in self.queues and self.queues[queue.name].queue_id == queue.queue_id

    def main_queues_of(self, topic_id: bytes) -> tuple[pb.Queue, ...]:
        """Return a topic's ordinary queues. If there are none, return its queues with `follows_retention` instead.

        A queue with `follows_retention` does not keep retention from deleting records. Such queues are only a fallback
        here, because any reader of the topic can attach one.
        """
        queues = self.queues_of(topic_id)
        return tuple(queue for queue in queues if not queue.policy.follows_retention) or queues

    def queues_of(self, topic_id: bytes) -> tuple[pb.Queue, ...]:
        """Return the queues that read a topic."""
        return self._queues_by_topic.get(topic_id, ())

    def no_topic(self, name: str) -> pb.Error:
        """Return the error for a topic that is not there, with the name that was probably meant."""
        name = name[: NAME_CHARACTERS_MAX + 1]  # bounds difflib's memory, 40 bytes per character
        # Suggest no similar name: it could reveal a topic that the caller may not see.
        if (hint := creation_hint(name)) or self.security.enabled:
            return make_error(pb.UNKNOWN_TOPIC, f"topic {name!r} does not exist", name=name, hint=hint)
        names = (known for known, topic in self.topics.items() if not topic.internal)
        near = difflib.get_close_matches(name, islice(names, NAMES_COMPARED_MAX), n=1, cutoff=0.8)
        hint = f"did you mean {near[0]!r}? Otherwise create it: quorumlog topic create NAME" if near else None
        if name in self.queues:
            hint = f"that is a queue; send to the topic that it reads: {self.queues[name].topic}"
        return make_error(pb.UNKNOWN_TOPIC, f"topic {name!r} does not exist", name=name, hint=hint)

    def group(self, group_id: int) -> HostedGroup | None:
        """Return the Raft group with this id, or None if it was deleted or never existed (`allotted` tells which)."""
        place = self._partitions_by_group.get(group_id)
        if place is None:
            return None
        name, partition = place
        topic = self.topics[name]
        return hosted_group(topic, topic.partitions[partition])

    def allotted(self, group_id: int) -> bool:
        """Whether this id has been allocated to a Raft group, which may since have been deleted."""
        return CLUSTER_GROUP_ID <= group_id < self.next_group_id

    def has_ended(self, group_id: int) -> bool:
        """Whether a group is gone for good: its topic was deleted, or forgotten in a recovery of `__cluster`."""
        return group_id != CLUSTER_GROUP_ID and self.allotted(group_id) and self.partition_of(group_id) is None

    def assignments_for(self, node_id: int, incarnation: bytes) -> list[HostedGroup]:
        """Return the groups assigned to a node, sorted by group id. Empty if this incarnation is not a member."""
        node = self.nodes.get(node_id)
        if node is None or node.incarnation != incarnation:
            return []
        groups = [
            group
            for name in sorted(self.topics)
            for group in hosted_groups(self.topics[name])
            if group.placed_on(node_id, incarnation) is not None
        ]
        return sorted(groups, key=lambda group: group.group_id)

    def partition_of(self, group_id: int) -> tuple[Topic, Partition] | None:
        """Return a Raft group's topic and partition, or None if it does not exist."""
        place = self._partitions_by_group.get(group_id)
        if place is None:
            return None
        topic = self.topics[place[0]]
        return topic, topic.partitions[place[1]]

    def held_by(self, node_id: int) -> list[tuple[Topic, Partition]]:
        """Return the partitions whose group may have a replica on this node, under whichever incarnation."""
        return [
            (self.topics[name], partition)
            for name in sorted(self.topics)
            for partition in self.topics[name].partitions
            if partition.may_be_on(node_id)
        ]

    def refuse_stranger(self, node_id: int, incarnation: bytes) -> pb.Error | None:
        """Return an error if this incarnation of the node is not a member of the cluster, or else None."""
        known = self.nodes.get(node_id)
        if known is None:
            return make_error(
                pb.INVALID_REQUEST,
                f"node {node_id} is not a member of cluster {self.cluster_id.hex()} "
                f"(its nodes: {', '.join(map(str, sorted(self.nodes)))})",
                hint="restore the node's original node_id, or add it as a new, uninitialized node: quorumlog "
                "cluster add PEER_ADDRESS",
            )
        if known.incarnation != incarnation:
            return make_error(
                pb.INVALID_REQUEST,
                f"node {node_id} has incarnation {incarnation.hex()}, but this cluster knows node {node_id} as "
                f"{known.incarnation.hex()}: its data folder was wiped or replaced",
                hint=f"start node {node_id} with its former data folder, or with an empty one, in which case the "
                "cluster readmits it as a new incarnation",
            )
        return None

    def outdated(self, version: int, deed: str) -> pb.Error | None:
        """Return a retriable error if the metadata has changed since `version`, or else None."""
        if version == self.catalogue_version:
            return None
        return moved_on(f"the cluster metadata changed from version {version} to {self.catalogue_version} while {deed}")

    # -- mutators

    def set_topic(self, topic: Topic) -> None:
        """Add a topic, or replace the one with the same name."""
        for partition in self.topics[topic.name].partitions if topic.name in self.topics else ():
            self.assignments.remove(partition)
        self.topics[topic.name] = topic
        self._names_by_id[topic.topic_id] = topic.name
        for partition in topic.partitions:
            self._partitions_by_group[partition.group_id] = (topic.name, partition.partition)
            self.assignments.add(partition)

    def set_partition(self, group_id: int, partition: Partition) -> HostedGroup:
        """Replace a Raft group's partition, and return the updated group."""
        name, number = self._partitions_by_group[group_id]
        topic = self.topics[name]
        self.assignments.remove(topic.partitions[number])
        self.assignments.add(partition)
        topic = replace(topic, partitions=(*topic.partitions[:number], partition, *topic.partitions[number + 1 :]))
        self.topics[name] = topic
        return hosted_group(topic, partition)

    def set_voters(self, voters: tuple[int, ...]) -> None:
        """Set the target voters of `__cluster`, which must be sorted."""
        self.voters = voters
        self.voters_version += 1

    def set_queue(self, queue: pb.Queue) -> None:
        """Add a queue, or replace the one of its name."""
        self._unlist_queue(queue.name)
        self.queues[queue.name] = queue
        if queue.HasField("letters_of"):
            self.letter_sources[queue.name] = queue.letters_of
        self.dead_letter_sources.setdefault(queue.policy.dead_letters, set()).add(queue.name)
        self._queues_by_topic[queue.topic_id] = (*self.queues_of(queue.topic_id), queue)

    def remove_queue(self, name: str) -> None:
        """Remove a queue, if it exists, with its AMQP bindings."""
        if name in self.queues:
            self._unlist_queue(name)
            self.amqp.on_queue_deleted(name)

    def _unlist_queue(self, name: str) -> None:
        if (queue := self.queues.pop(name, None)) is None:
            return
        self.letter_sources.pop(name, None)
        sources = self.dead_letter_sources[queue.policy.dead_letters]
        sources.remove(name)
        if not sources:
            del self.dead_letter_sources[queue.policy.dead_letters]
        if rest := tuple(one for one in self._queues_by_topic.pop(queue.topic_id) if one is not queue):
            self._queues_by_topic[queue.topic_id] = rest
