"""Asks a topic's leaders which readers keep its records from being deleted."""

import asyncio

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.descriptions import TopicHolder, TopicHolders
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.findings.holds import CAUSE_NAMES, KIND_NAMES, release_command

NODE_SECONDS_MAX = 2.0
"""A node answers from memory. Operators ask during outages too, and must not wait for a dead one."""


async def find_holders(cluster: Cluster, name: str, deadline: Deadline) -> TopicHolders:
    """See `Topics.holders`."""
    topic = await cluster.topic(name, deadline.left())
    request = pb.DescribeReadersRequest(topic=name)

    async def ask(address: str) -> pb.DescribeReadersResponse | None:
        seconds = min(NODE_SECONDS_MAX, deadline.left() or NODE_SECONDS_MAX)
        try:
            return await cluster.ask(address, lambda node, t: node.admin.DescribeReaders(request, timeout=t), seconds)
        except QuorumlogError:
            return None

    addresses = sorted({leader[0] for leader in topic.leaders if leader})
    answers = dict(zip(addresses, await asyncio.gather(*map(ask, addresses)), strict=True))
    unknown = [number for number, leader in enumerate(topic.leaders) if not leader or answers[leader[0]] is None]
    by_reader: dict[tuple[int, str], list[pb.Hold]] = {}
    for answer in filter(None, answers.values()):
        for hold in answer.holds:
            by_reader.setdefault((hold.reader.kind, hold.reader.name), []).append(hold)
    holders = sorted(map(_holder, by_reader.values()), key=lambda one: one.size_bytes, reverse=True)
    return TopicHolders(tuple(holders), tuple(unknown))


def _holder(holds: list[pb.Hold]) -> TopicHolder:
    reader = holds[0].reader
    return TopicHolder(
        kind=KIND_NAMES[reader.kind],
        name=reader.name,
        cause=CAUSE_NAMES[holds[0].cause],
        partitions=tuple(sorted({hold.reader.partition for hold in holds})),
        records=sum(hold.records for hold in holds),
        size_bytes=sum(hold.size_bytes for hold in holds),
        oldest_ms=min(hold.oldest_ms for hold in holds),
        stops_writes=any(hold.stops_writes for hold in holds),
        release_command=release_command(reader.kind, reader.name),
    )
