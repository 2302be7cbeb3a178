"""Health warnings about things that accumulate over a cluster's life, before they reach a limit or fill a disk."""

from collections.abc import Iterator
from typing import Final, override

from quorumlog.common.findings import finding
from quorumlog.common.text import size
from quorumlog.node.broker.core.cluster.count_uses import count_uses
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.proto import client_pb2 as pb

NEAR_SHARE: Final = 0.8
"""Above this share of a count limit, the node warns. The alert `QuorumlogLimitNear` has the same threshold."""
REMOVED_REPLICAS_MAX: Final = 200_000
"""A node keeps the Raft vote of each replica that it has removed, and warns above this many. The alert
`QuorumlogRemovedReplicas` has the same threshold.
"""
QUARANTINE_SHARE_MAX: Final = 0.05
"""If `quarantine/` takes more than this share of the disk, the node warns. It sets damaged data aside there."""


class GrowthWarnings(Service):
    """Reports count limits that are nearly reached, a pile of removed replicas' votes, and a large quarantine."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @override
    def findings(self) -> Iterator[pb.Finding]:
        """The current warnings."""
        context = self._context
        # Each `use` says how many things of one kind exist, such as topics, and their limit, if any.
        for use in count_uses(context.catalogue, context.multi):
            if use.limit is not None and use.used > NEAR_SHARE * use.limit:
                # No exact count: nodes estimate some counts differently, and only equal findings are merged.
                message = f"over {NEAR_SHARE:.0%} of the limit of {use.limit:,} {use.name} is used"
                yield finding(pb.WARNING, "LIMIT_NEAR", f"limit {use.name}", message, use.fix)
        removed = context.multi.removed_count
        if removed > REMOVED_REPLICAS_MAX:
            yield finding(
                pb.WARNING,
                "MANY_REMOVED_REPLICAS",
                context.node_id,
                f"the votes of {removed:,} removed replicas take memory, and slow each start",
                "reuse topics and durable queues; to free the votes, replace the node by one with an empty data folder",
            )
        gate = context.gate  # it has the latest measurements of the disk
        if gate.disk_total_bytes is not None and gate.quarantine_bytes > QUARANTINE_SHARE_MAX * gate.disk_total_bytes:
            yield finding(
                pb.WARNING,
                "LARGE_QUARANTINE",
                context.node_id,
                f"quarantine/ in the data folder takes {size(gate.quarantine_bytes)}",
                "delete that folder once every partition has all its replicas",
            )
