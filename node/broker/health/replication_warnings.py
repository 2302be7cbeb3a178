"""Warns of replication settings that are safe on Kafka but not here, where every write needs a majority.

With two replicas, the loss of either stops writes. And a `min.insync.replicas` below the majority has no effect.
"""

import logging
from collections.abc import Iterator, Sequence
from typing import override

from quorumlog.common.findings import finding
from quorumlog.common.findings.replication import topics_named, two_replicas_finding
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.configs import MIN_IN_SYNC, majority_of
from quorumlog.node.metadata.topics import Partition, Topic
from quorumlog.proto import client_pb2 as pb

log = logging.getLogger(__name__)

CHECK_SECONDS = 1.0
"""The least time between two checks in `tick`, because each visits all partitions."""


def has_two_replicas(topic: Topic, partition: Partition) -> bool:
    """Whether a user's partition has a replication factor of two. Internal topics get a third replica on their own."""
    return partition.replicas_wanted == 2 and not topic.internal


def _understates_majority(topic: Topic) -> bool:
    """Whether the topic sets `min.insync.replicas` below the majority of one of its partitions."""
    if MIN_IN_SYNC not in topic.configs:
        return False
    return any(int(topic.configs[MIN_IN_SYNC]) < majority_of(one.replicas_wanted) for one in topic.partitions)


class ReplicationWarnings(Service):
    """Reports from the cluster metadata, so all up-to-date nodes say the same."""

    def __init__(self, context: BrokerContext) -> None:
        self._catalogue = context.catalogue
        self._logged: set[str] = set()
        """The topics that had two replicas at the last check."""
        self._has_changed = True
        """Whether the metadata has changed since the last check."""
        self._next_check_at = 0.0

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """Have a later `tick` check the topics again."""
        self._has_changed = True

    @override
    def tick(self, now: float) -> None:
        """Log each topic with two replicas once: when it gets them, and after a restart."""
        if not self._has_changed or now < self._next_check_at:
            return
        self._has_changed = False
        self._next_check_at = now + CHECK_SECONDS
        topics = self._topics_with_two_replicas()
        for name in topics:
            if name not in self._logged:
                warning = self._two_replicas_warning([name])
                log.warning("%s; %s", warning.message, warning.fix)
        self._logged = set(topics)

    @override
    def findings(self) -> Iterator[pb.Finding]:
        """Report topics with two replicas, and those whose `min.insync.replicas` is below their majority."""
        with_two_replicas = self._topics_with_two_replicas()
        if with_two_replicas:
            yield self._two_replicas_warning(with_two_replicas)
        topics = sorted(name for name, topic in self._catalogue.topics.items() if _understates_majority(topic))
        if topics:
            yield finding(
                pb.WARNING,
                "MIN_INSYNC_MISLEADS",
                "replication",
                f"{MIN_IN_SYNC} is below the majority that writes need in {topics_named(topics)}: it has no effect, "
                "and misleads Kafka's tools into saying that one more node may stop",
                f"quorumlog topic alter {topics[0] if len(topics) == 1 else 'TOPIC'} --reset {MIN_IN_SYNC}",
            )

    def _topics_with_two_replicas(self) -> list[str]:
        topics = self._catalogue.topics.values()
        return sorted(topic.name for topic in topics if any(has_two_replicas(topic, one) for one in topic.partitions))

    def _two_replicas_warning(self, topics: Sequence[str]) -> pb.Finding:
        usable_nodes = self._catalogue.nodes.keys() - self._catalogue.draining
        return two_replicas_finding(topics, has_third_node=len(usable_nodes) >= 3)
