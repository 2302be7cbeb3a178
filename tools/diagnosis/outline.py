"""What exists by the cluster metadata. A partition whose replicas are all down appears in no node's status."""

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.rpc.channels import Connection
from quorumlog.aio.rpc.requests import ask_metadata
from quorumlog.common.acls import amqp_resource
from quorumlog.errors import QuorumlogError
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto.activity_pb2_grpc import ActivityStub

ASKING_SECONDS: Final = 2.0


class QueueOutline(NamedTuple):
    """`own_name` is as in `QueueStats`."""

    partitions: int
    own_name: str


@dataclass(slots=True)
class Outline:
    """Empty unless it was asked for, which is needed only while a node or a leader is missing."""

    partition_counts: Mapping[str, int] = field(default_factory=dict)
    """By topic, without the internal ones."""
    queues: Mapping[str, QueueOutline] = field(default_factory=dict)
    """The work queues, by stored name."""


async def ask_outline(cluster: Cluster, address: str) -> Outline:
    """Return as much as one node tells in time. It needs no metadata leader for that."""
    outline = Outline()
    with contextlib.suppress(QuorumlogError):
        topics = (await cluster.ask(address, ask_metadata, ASKING_SECONDS)).topics
        outline.partition_counts = {one.name: len(one.partitions) for one in topics}
        queues = (await cluster.ask(address, _ask_queues, ASKING_SECONDS)).queues
        outline.queues = {
            one.definition.stored_as: QueueOutline(one.partitions, _own_name(one))
            for one in queues
            if one.definition.stored_as and one.HasField("max_attempts")  # neither transient nor a stream
        }
    return outline


async def _ask_queues(connection: Connection, seconds: float) -> ap.ActivityResponse:
    request = ap.ActivityRequest(queues=True, without_counts=True)
    return await ActivityStub(connection.calls).DescribeActivity(request, timeout=seconds)


def _own_name(queue: ap.Queue) -> str:
    return amqp_resource(queue.definition.vhost, queue.definition.name) if queue.declared else ""
