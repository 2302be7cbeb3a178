"""Whether this node may speak for the cluster. One that has just started, is cut off or lags behind may not."""

import logging
from collections.abc import Callable, Collection
from math import inf
from typing import Final, override

from quorumlog.node.broker.core.cluster.metadata_group import CATCH_UP_SECONDS, MetadataGroup
from quorumlog.node.broker.core.peers.liveness import SILENT_SECONDS, Liveness
from quorumlog.node.broker.core.service import Service
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.metadata.catalogue import Catalogue

log = logging.getLogger(__name__)

CUT_OFF_SECONDS: Final = 5.0
"""Without a majority for this long, a node sends its clients away. Peers that run connect sooner."""
CHECK_SECONDS: Final = 2.0
"""The interval for comparing metadata versions with the peers, and for calling the watchers."""


class ClusterContact(Service):
    """Contact is judged by the links to other nodes, not by leaders, so an election changes nothing here.

    A node cannot tell whether the others are down or only out of its reach. It acts the same in both cases.
    """

    def __init__(self, config: NodeConfig, catalogue: Catalogue, cluster: MetadataGroup, liveness: Liveness) -> None:
        self.is_cut_off = False
        """Whether it has had no majority for CUT_OFF_SECONDS."""
        self.is_settling = True
        """Whether it has just started, or lost or regained contact. Requests then wait for `is_current`."""
        self.watchers: dict[Callable[[], None], None] = {}
        """Called every CHECK_SECONDS while `is_cut_off`."""
        self._config = config
        self._catalogue = catalogue
        self._cluster = cluster
        self._liveness = liveness
        self._had_majority = False
        self._syncing = False
        self._synced_at = -inf
        self._settles_at = -inf
        self._check_at = -inf
        self._doubted_at = inf
        self._version_due = 0

    @property
    def has_majority(self) -> bool:
        """Whether it exchanges packets with a majority of the voters of `__cluster`."""
        if (replica := self._cluster.replica) is None:
            return False
        if self._config.tick_seconds >= SILENT_SECONDS:  # healthy peers seem dead between such ticks
            return bool(replica.raft.leader_id)
        return self._reaches_most_of(replica.voters)

    @property
    def is_current(self) -> bool:
        """Whether its view of nodes, topics and leaders can stand for the cluster's."""
        if not (self._had_majority and self.has_majority):
            return False
        # If `__cluster` elects no leader, the newest metadata among a majority is the best that there is.
        return self._synced_at >= self._doubted_at or not (self.is_settling or self._is_behind())

    def can_serve(self, topic_id: bytes) -> bool:
        """For a node that is not current: whether a partition of the topic works with the nodes that it reaches."""
        topic = self._catalogue.topic_by_id(topic_id)
        if topic is None or self.has_majority:  # then its peers know better, and it is about to
            return False
        return any(self._reaches_most_of(one.replicas) for one in topic.partitions)

    def explain(self) -> str:
        """Why it is not current."""
        why = "is catching up with the cluster" if self.has_majority else "reaches no majority of the cluster"
        return f"node {self._config.node_id} {why}"

    @override
    def tick(self, now: float) -> None:
        """Notice a change of contact, and catch up after it."""
        if self._doubted_at == inf:
            self._doubt(now, CUT_OFF_SECONDS)
        if (majority := self.has_majority) != self._had_majority:
            self._had_majority = majority
            self._doubt(now)
        if self.is_cut_off != (not majority and now >= self._doubted_at + CUT_OFF_SECONDS):
            self.is_cut_off = not self.is_cut_off
            self._check_at = now
            if self.is_cut_off:
                log.warning("%s, and sends its clients to other nodes: run quorumlog doctor", self.explain())
            else:
                log.info("this node reaches a majority of the cluster again")
        if now >= self._check_at:
            self._check(now)
        self.is_settling = now < self._settles_at
        if majority and self._synced_at < self._doubted_at and not self._syncing:
            self._syncing = True
            self._cluster.catch_up(lambda up_to_date: self._on_synced(now, up_to_date))

    def _check(self, now: float) -> None:
        self._check_at = now + CHECK_SECONDS
        if self._catalogue.catalogue_version < self._version_due and self._synced_at >= self._doubted_at:
            self._doubt(now)
        self._version_due = self._peers_version()
        for watcher in list(self.watchers) if self.is_cut_off else ():
            watcher()

    def _doubt(self, now: float, wait_seconds: float = CATCH_UP_SECONDS) -> None:
        self._doubted_at = now
        self._settles_at = max(self._settles_at, now + wait_seconds)

    def _on_synced(self, began: float, up_to_date: bool) -> None:
        self._syncing = False
        if up_to_date:
            self._synced_at = began

    def _is_behind(self) -> bool:
        return self._catalogue.catalogue_version < self._peers_version()

    def _peers_version(self) -> int:
        return max(self._liveness.catalogue_versions().values(), default=0)

    def _reaches_most_of(self, node_ids: Collection[int]) -> bool:
        missed = self._liveness.out_of_touch({*node_ids} - {self._config.node_id})
        return 2 * len(missed) < len(node_ids)
