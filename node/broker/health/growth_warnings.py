"""Warns of what piles up as a cluster gets older."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from quorumlog.node.broker.core.cluster.count_uses import count_uses
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.findings import finding
from quorumlog.proto.text import size

NEAR_SHARE: Final = 0.8
"""Above this share of a count limit, the node warns. The alert `QuorumlogLimitNear` has the same threshold."""
REMOVED_REPLICAS_MAX: Final = 200_000
"""Above this, the node warns. The alert `QuorumlogRemovedReplicas` has the same threshold."""
QUARANTINE_SHARE_MAX: Final = 0.05
"""If `quarantine/` takes more than this share of the disk, the node warns."""


class GrowthWarnings(Service):
    """Reports count limits that are nearly reached, a pile of removed replicas' votes, and a large quarantine."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    def findings(self) -> Iterator[pb.Finding]:
        """The message of a limit has no count: nodes estimate some differently, and equal findings are merged."""
        context = self._context
        for use in count_uses(context.catalogue, context.multi):
            if use.limit is not None and use.used > NEAR_SHARE * use.limit:
                message = f"over {NEAR_SHARE:.0%} of the limit of {use.limit:,} {use.name} is used"
                yield finding(pb.WARNING, "LIMIT_NEAR", f"limit {use.name}", message, use.fix)
        if (removed := context.multi.removed_count) > REMOVED_REPLICAS_MAX:
            yield finding(
                pb.WARNING,
                "MANY_REMOVED_REPLICAS",
                context.node_id,
                f"the votes of {removed:,} removed replicas take memory, and slow each start",
                "reuse topics and durable queues; to free the votes, replace the node by one with an empty data folder",
            )
        gate = context.gate
        if gate.disk_total_bytes is not None and gate.quarantine_bytes > QUARANTINE_SHARE_MAX * gate.disk_total_bytes:
            yield finding(
                pb.WARNING,
                "LARGE_QUARANTINE",
                context.node_id,
                f"quarantine/ in the data folder takes {size(gate.quarantine_bytes)}",
                "delete that folder once every partition has all its replicas",
            )
