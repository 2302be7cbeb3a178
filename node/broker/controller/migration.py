"""Migrates stored data: raises the feature level of a cluster that is below the one at which this version serves.

The level is raised by an entry in the log of `__cluster`, never assumed. Some commands depend on the level at which
they were applied, so a replica that replays them would otherwise disagree with one that has loaded a snapshot.

Until a node has applied that entry, it only replicates: it refuses clients (`ClientApi.admit`), starts no leader's work
(`Leaders`), and changes no metadata (`MetadataGroup`). The same holds while a wiped node replays the log from its
start, and after `__cluster` was recovered from a replica that lacked the entry.

Older programs are shut out before: from the folder by `storage/datadir/old_format.py`, and as peers by `upgrade.py`.
"""

import logging
from collections.abc import Iterator
from typing import override

from quorumlog.common.findings import finding
from quorumlog.node.broker.controller.upgrade import ClusterUpgrade
from quorumlog.node.broker.core.cluster.metadata_group import Outcome
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.metadata.features import MIGRATION_FIX
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand, RaiseFeatureLevel

log = logging.getLogger(__name__)


class Migration(Service):
    """On the leader of `__cluster`, raises the level to `Catalogue.level_required`.

    Unlike `cluster upgrade`, it needs only a majority. A node that is down cannot come back with a release that lacks
    this level, and a wiped one could not be readmitted while the cluster waits.
    """

    def __init__(self, context: BrokerContext, upgrades: ClusterUpgrade) -> None:
        self._node_id = context.node_id
        self._catalogue = context.catalogue
        self._changes = context.changes
        self._cluster = context.cluster
        self._leaders = context.leaders
        self._upgrades = upgrades
        self._is_proposing = False

    @override
    def tick(self, now: float) -> None:
        """Propose the entry, until it is applied."""
        catalogue = self._catalogue
        if not catalogue.is_migrating or self._is_proposing or not (self._cluster.decides and catalogue.cluster_id):
            return
        if older := self._upgrades.live_older_peers():
            self._leave_to(older)
            return
        before = catalogue.feature_level

        def on_outcome(outcome: Outcome) -> None:
            self._is_proposing = False
            if not isinstance(outcome, pb.Error):
                log.info("migrated: the feature level was raised from %d to %d", before, catalogue.feature_level)

        self._is_proposing = True
        command = RaiseFeatureLevel(level=catalogue.level_required, catalogue_version=catalogue.catalogue_version)
        self._changes.take_command(ClusterCommand(raise_feature_level=command), on_outcome)

    def _leave_to(self, older: list[int]) -> None:
        """Let a node of the previous release lead, which keeps its cluster working, and takes `cluster upgrade`.

        While such nodes run, nobody may have asked for the migration: this node may have joined with an empty folder.
        """
        replica = self._cluster.replica
        assert replica is not None, "it leads"
        voters = [node_id for node_id in older if node_id in replica.voters]
        if voters and replica.raft.transferring_to is None:
            self._leaders.transfer(replica, voters[0])

    @override
    def findings(self) -> Iterator[pb.Finding]:
        """Say why this node serves no clients."""
        catalogue = self._catalogue
        if catalogue.is_migrating and catalogue.cluster_id:
            message = (
                f"it serves no clients until the feature level has risen from {catalogue.feature_level} to "
                f"{catalogue.level_required}"
            )
            yield finding(pb.PROBLEM, "MIGRATING", self._node_id, message, MIGRATION_FIX)
