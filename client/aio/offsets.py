"""Offsets by position or time, asked of the leaders."""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.rpc.channels import Connection
from quorumlog.core.consumer.cursor import Start
from quorumlog.core.consumer.fetch_requests import list_offsets_partition, told_position
from quorumlog.core.metadata import Topic
from quorumlog.errors import Diverged, OffsetOutOfRange, QuorumlogError, Retriable, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset

UNBATCHED_MAX = 16
"""Up to this many partitions get a call each, which follows a change of leader at once."""
BATCH_SECONDS = 2.0
CALLS_MAX = 64
"""The most concurrent calls. A node that was too busy for a batch must not get a thousand calls in its place."""


async def list_offsets(
    cluster: Cluster,
    topic: Topic,
    partitions: Iterable[int] | None,
    position: Start,
    deadline: Deadline,
    *,
    isolation: pb.Isolation.ValueType = pb.LAST_VISIBLE_RECORD,
    local_only: bool = False,
    or_estimate: bool = False,
    skip_unanswered: bool = False,
) -> Mapping[int, Offset]:
    """Return, per partition (None: all), the offset of `position`: earliest, latest, or the first at or after a time
    in ms.

    Unless `local_only`, it may be in an archive that the nodes serve. With `or_estimate`, a failing store then gives
    an earliest offset that may be too low, instead of an error. With `skip_unanswered`, a partition whose leader does
    not answer in time is left out.

    Raises:
        QuorumlogError: a leader refused for good, or did not answer in time.
    """

    def question_for(partition: int) -> pb.ListOffsetsPartition:
        question = list_offsets_partition(topic.topic_id, topic.name, partition, position)
        question.isolation = isolation
        question.local_only = local_only
        question.or_estimate = or_estimate
        return question

    wanted = range(len(topic.leaders)) if partitions is None else list(partitions)
    may_batch = isolation == pb.LAST_VISIBLE_RECORD
    found = await _listed(cluster, topic, wanted, question_for, deadline, may_batch, skip_unanswered)
    return {partition: told_position(listed.offset, listed) for partition, listed in found.items()}


async def trimmed_offsets(cluster: Cluster, topic: Topic, deadline: Deadline) -> dict[int, range]:
    """Return, per partition, the offsets before the log's start that an archive may supply: those not deleted."""

    def question_for(partition: int) -> pb.ListOffsetsPartition:
        return pb.ListOffsetsPartition(
            topic_id=topic.topic_id, topic=topic.name, partition=partition, earliest=True, local_only=True
        )

    wanted = range(len(topic.leaders))
    found = await _listed(cluster, topic, wanted, question_for, deadline, may_batch=True, skip_unanswered=False)
    return {partition: range(listed.deleted_below, listed.offset) for partition, listed in found.items()}


async def _listed(
    cluster: Cluster,
    topic: Topic,
    wanted: Sequence[int],
    question_for: Callable[[int], pb.ListOffsetsPartition],
    deadline: Deadline,
    may_batch: bool,
    skip_unanswered: bool,
) -> dict[int, pb.ListedOffset]:
    calls = asyncio.Semaphore(CALLS_MAX)

    async def add(partition: int) -> None:
        question = question_for(partition)

        async def call(connection: Connection, seconds: float) -> pb.ListedOffset:
            request = pb.ListOffsetsRequest(partitions=[question])
            answer = await connection.log.ListOffsets(request, timeout=seconds)
            listed: pb.ListedOffset = answer.offsets[0]
            if listed.HasField("error") and listed.error.code != pb.OK:
                raise from_wire(listed.error)
            return listed

        async with calls:
            try:
                found[partition] = await cluster.ask_partition_leader(topic.name, partition, call, deadline.left())
            except Retriable:
                if not skip_unanswered:
                    raise

    batched = may_batch and len(wanted) > UNBATCHED_MAX
    found = await _in_batches(cluster, topic, wanted, question_for, deadline) if batched else {}
    await asyncio.gather(*(add(partition) for partition in wanted if partition not in found))
    return dict(sorted(found.items()))


async def _in_batches(
    cluster: Cluster,
    topic: Topic,
    partitions: Iterable[int],
    question_for: Callable[[int], pb.ListOffsetsPartition],
    deadline: Deadline,
) -> dict[int, pb.ListedOffset]:
    """Ask each known leader once for all its partitions. Those that fail are left out, to be retried singly."""
    by_leader: dict[str, list[int]] = {}
    for partition in partitions:
        if 0 <= partition < len(topic.leaders) and (leader := topic.leaders[partition]):
            by_leader.setdefault(leader[0], []).append(partition)
    found: dict[int, pb.ListedOffset] = {}

    async def ask(address: str, led: list[int]) -> None:
        request = pb.ListOffsetsRequest(partitions=map(question_for, led))
        seconds = deadline.remaining(2 * BATCH_SECONDS) / 2
        with suppress(QuorumlogError):
            answer = await cluster.ask(address, lambda to, t: to.log.ListOffsets(request, timeout=t), seconds)
            answers = zip(led, answer.offsets, strict=False)
            found.update({partition: listed for partition, listed in answers if listed.error.code == pb.OK})

    await asyncio.gather(*(ask(address, led) for address, led in by_leader.items()))
    return found


async def parting_offset(
    cluster: Cluster, topic: Topic, partition: int, position: Offset, deadline: Deadline
) -> int | None:
    """Return the offset where the log diverges from what a reader at `position` has seen, or None. It fetches beyond
    the log end, which returns no records but tells where the reader's epoch ends.

    Raises:
        QuorumlogError: the leader refused for good, or did not answer in time.
    """
    wanted = pb.FetchPartition(
        topic_id=topic.topic_id,
        topic=topic.name,
        partition=partition,
        offset=position.offset,
        last_leader_epoch=position.leader_epoch,
        local_only=True,
    )

    async def call(connection: Connection, seconds: float) -> pb.FetchResponse:
        request = pb.FetchRequest(partitions=[wanted], max_bytes=1)
        answer = await connection.log.Fetch(request, timeout=seconds)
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
