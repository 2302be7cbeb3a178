"""Findings about the transient queues and AMQP consumers of this node."""

from collections.abc import Iterator
from typing import Final

from quorumlog.common.acls import amqp_resource
from quorumlog.common.findings import finding
from quorumlog.node.broker.amqp.sized_log import SizedLog
from quorumlog.node.broker.queues.findings import OLD_MS
from quorumlog.node.queues.memory import DeliveryMemory
from quorumlog.proto import client_pb2 as pb

_FIX: Final = "restart the subscriber or close its connection; to drop old messages, set a max-length-bytes policy"


def unread_findings(node_id: int, memory: DeliveryMemory) -> Iterator[pb.Finding]:
    """Unread deliveries stay in memory if the disk has no room, and so does the piece at each socket."""
    if memory.is_clogged:
        message = (
            f"consumers on node {node_id} have not read {memory.unread_bytes >> 20} MiB of deliveries, "
            "so large messages for its other consumers may wait"
        )
        fix = "restart the consumers that hang or close their connections; turn on heartbeats, or raise memory_bytes"
        yield finding(pb.WARNING, "DELIVERIES_UNREAD", node_id, message, fix)


def transient_finding(queue: pb.AmqpQueue, stats: pb.QueueStats, log: SizedLog, obstacle: str) -> pb.Finding | None:
    """What is wrong with a queue. `obstacle` says why its publishers wait, if they do."""
    subject = f"queue {amqp_resource(queue.vhost, queue.name)}"
    state = (
        f"{stats.ready} ready and {stats.leased} unacknowledged messages take {log.size_bytes >> 20} MiB of memory and "
        f"{log.spilled_bytes >> 20} MiB of disk on node {queue.node_id}"
    )
    if log.problem:
        message = f"this transient queue cannot read its next message: {log.problem}"
        fix = f"check the disk of node {queue.node_id}; to give up the messages, purge or delete the queue"
        return finding(pb.PROBLEM, "TRANSIENT_QUEUE_UNREADABLE", subject, message, fix)
    if obstacle:
        message = f"the publishers of this transient queue wait, because {obstacle}; {state}"
        return finding(pb.PROBLEM, "TRANSIENT_QUEUE_FULL", subject, message, _FIX)
    if log.spilled_bytes or (stats.ready and stats.oldest_age_ms >= OLD_MS):
        cause = "a consumer that does not keep up" if stats.workers else "no consumer"
        message = f"this transient queue has {cause}; {state}"
        return finding(pb.WARNING, "TRANSIENT_QUEUE_BEHIND", subject, message, _FIX)
    return None
