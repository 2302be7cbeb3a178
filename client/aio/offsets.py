"""Offsets by position or time, asked of the leaders."""

import asyncio
from collections.abc import Iterable, Mapping

from quorumlog.aio.channels import Connection
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.core.consumer.cursor import Start
from quorumlog.core.consumer.fetcher import list_offsets_partition, told_position
from quorumlog.core.metadata import Topic
from quorumlog.errors import Diverged, OffsetOutOfRange, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset


async def list_offsets(
    cluster: Cluster, topic: Topic, partitions: Iterable[int] | None, position: Start, deadline: Deadline
) -> Mapping[int, Offset]:
    """Return, per partition (None: all), the offset of `position`: earliest, latest, or the first at or after a time
    in ms.

    Raises:
        QuorumlogError: a leader refused for good, or did not answer in time.
    """

    async def one(partition: int) -> tuple[int, Offset]:
        question = list_offsets_partition(topic.topic_id, topic.name, partition, position)

        async def call(connection: Connection, seconds: float) -> Offset:
            answer = await connection.log.ListOffsets(pb.ListOffsetsRequest(partitions=[question]), timeout=seconds)
            listed = answer.offsets[0]
            if listed.HasField("error") and listed.error.code != pb.OK:
                raise from_wire(listed.error)
            return told_position(listed.offset, listed)

        offset = await cluster.ask_partition_leader(topic.name, partition, call, deadline.left())
        return partition, offset

    wanted = range(len(topic.leaders)) if partitions is None else partitions
    return dict(sorted(await asyncio.gather(*(one(partition) for partition in wanted))))


async def parting_offset(
    cluster: Cluster, topic: Topic, partition: int, position: Offset, deadline: Deadline
) -> int | None:
    """Return where the log parts from that of a reader at `position`; None where it does not. From beyond the end no
    records are read, and the answer is how far the log has that epoch.

    Raises:
        QuorumlogError: the leader refused for good, or did not answer in time.
    """
    wanted = pb.FetchPartition(
        topic_id=topic.topic_id,
        topic=topic.name,
        partition=partition,
        offset=position.offset,
        last_leader_epoch=position.leader_epoch,
    )

    async def call(connection: Connection, seconds: float) -> pb.FetchResponse:
        answer = await connection.log.Fetch(pb.FetchRequest(partitions=[wanted], max_bytes=1), timeout=seconds)
        for fetched in answer.partitions:
            if fetched.error.code != pb.OK:
                raise from_wire(fetched.error)
        return answer

    try:
        await cluster.ask_partition_leader(topic.name, partition, call, deadline.left())
    except Diverged as diverged:
        return diverged.end_offset
    except OffsetOutOfRange:
        pass
    return None
