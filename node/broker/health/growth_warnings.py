"""Warns of what piles up when programs keep taking new names."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from quorumlog.node.broker.core.cluster.counts import all_counts
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.findings import finding

NEAR_SHARE: Final = 0.8
"""Above this share of a count limit, the node warns. The alert `QuorumlogLimitNear` has the same threshold."""
REMOVED_REPLICAS_MAX: Final = 200_000
"""Above this, the node warns. The alert `QuorumlogRemovedReplicas` has the same threshold."""


class GrowthWarnings(Service):
    """Reports count limits that are nearly reached, and a pile of removed replicas' votes."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    def findings(self) -> Iterator[pb.Finding]:
        """The message of a limit has no count: nodes estimate some differently, and equal findings are merged."""
        context = self._context
        limits = context.catalogue.quotas.limits
        for name, count in all_counts(context.catalogue, context.multi).items():
            if name in limits and count > NEAR_SHARE * limits[name]:
                yield finding(
                    pb.WARNING,
                    "LIMIT_NEAR",
                    f"limit {name}",
                    f"over {NEAR_SHARE:.0%} of the limit of {limits[name]:,} {name} is used",
                    "see quorumlog limit list; delete what is unused, or raise the limit with quorumlog limit set",
                )
        if (removed := context.multi.removed_count) > REMOVED_REPLICAS_MAX:
            yield finding(
                pb.WARNING,
                "MANY_REMOVED_REPLICAS",
                context.node_id,
                f"the votes of {removed:,} removed replicas take memory, and slow each start",
                "reuse topics and durable queues; to free the votes, replace the node by one with an empty data folder",
            )
