"""Decides whether an uninitialized peer is admitted to the cluster.

Under the incarnation that the catalogue knows the peer is handed the bootstrap record, with its admission where it came
later. Under another one it is a member that has lost its folder: the leader of `__cluster` is asked to admit it in the
place of the one that it names, which is refused if somebody else was faster. Any member may do either, as often as it
likes.
"""

from __future__ import annotations

import logging
from typing import Final

from quorumlog.node.broker.core.cluster.metadata_group import Outcome
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.repair.rollback_detection import RollbackDetector
from quorumlog.node.metadata import reassigning
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.proto import client_pb2, internal_pb2

log = logging.getLogger(__name__)

ADMIT_SECONDS: Final = 2.0


class NodeAdmission:
    """The rules; whoever carries the broker does the talking."""

    def __init__(self, context: BrokerContext, rollback_detector: RollbackDetector) -> None:
        self._catalogue = context.catalogue
        self._cluster = context.cluster
        self._router = context.router
        self._liveness = context.liveness
        self._rollback_detector = rollback_detector
        self._asked: set[bytes] = set()
        """Incarnations that the leader of `__cluster` has been asked to admit, until it answers."""

    def admission_of(self, node_id: int) -> internal_pb2.NodeDescriptor | None:
        """What goes with the bootstrap record to a node that came later; None for a founder."""
        known = self._catalogue.nodes.get(node_id)
        return known.descriptor() if known is not None and known.admitted_at_version else None

    def may_hand_over(self, node_id: int) -> bool:
        """Whether a peer that waits is offered the bootstrap record now."""
        admitted = self.admission_of(node_id)
        if admitted is None or self._cluster.has_parted_from(node_id):
            return True
        # Who was a member and waits again is a copy from before its admission, and nobody will part from it. Only as a
        # member does it say hello, and is then rejected and healed like any older copy.
        return self._rollback_detector.has_heard(node_id, admitted.incarnation)

    def on_still_waiting(self, found: internal_pb2.NodeDescriptor) -> None:
        """Have a peer admitted, as it describes itself, if it stands in the place of a member that is not heard of."""
        if found.node_id not in self._catalogue.nodes or found.incarnation in self._asked:
            return
        decision = reassigning.admit(self._catalogue, found, alive=self._liveness.is_alive(found.node_id))
        if not isinstance(decision, internal_pb2.AdmitNode):
            return
        if self._router.leader_of(CLUSTER_GROUP_ID) is None:
            return  # what is asked now would be done when there is one, and the former folder may be back by then
        self._asked.add(found.incarnation)

        def on_outcome(outcome: Outcome) -> None:
            self._asked.discard(found.incarnation)
            if isinstance(outcome, client_pb2.Error):
                log.warning("node %d is not admitted yet: %s", found.node_id, outcome.message)
            else:
                log.warning(
                    "node %d has lost its data folder; it is admitted as incarnation %s, replacing %s",
                    found.node_id,
                    found.incarnation.hex(),
                    decision.replaced_incarnation.hex(),
                )

        self._cluster.submit(internal_pb2.ClusterCommand(admit_node=decision), ADMIT_SECONDS, on_outcome)
