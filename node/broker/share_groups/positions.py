"""Asks the leaders of a topic's partitions where their logs end, or how far a queue has come."""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.broker.fetch.list_offsets import ListOffsetsHandler
from quorumlog.node.broker.queues.service import QueuesHandler
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import Position, PositionQuery

CALL_SECONDS: Final = 5.0
RESEND_SECONDS: Final = (0.5, 1.0)

Positions = dict[int, Position]
"""By partition."""


def log_queries(topic: Topic, partitions: Iterable[int], position: pb.ListOffsetsPartition) -> dict[int, PositionQuery]:
    """The same question for each of these partitions."""
    queries = {number: PositionQuery(log=position) for number in partitions}
    for number, query in queries.items():
        query.log.topic_id = topic.topic_id
        query.log.partition = number
    return queries


class PositionCalls:
    """Sends position queries, and answers them as a partition's leader."""

    def __init__(self, context: BrokerContext, offsets: ListOffsetsHandler, queues: QueuesHandler) -> None:
        self._offsets = offsets
        self._queues = queues
        self._rpc = LeaderRpc(
            context,
            ("position_query", PositionQuery),
            ("position", Position),
            self._look_up,
            resend_seconds=RESEND_SECONDS,
        )

    async def ask(self, topic: Topic, queries: Mapping[int, PositionQuery], timeout: float = CALL_SECONDS) -> Positions:
        """Send each query to the leader of its partition."""
        requests = [(topic.partitions[partition].group_id, query) for partition, query in queries.items()]
        return dict(zip(queries, await self._rpc.call_all(requests, timeout), strict=True))

    async def list_offsets(
        self, topic: Topic, partitions: Iterable[int], position: pb.ListOffsetsPartition, timeout: float
    ) -> dict[int, int]:
        """Return the offset of `position` by partition, for those that answer."""
        answers = await self.ask(topic, log_queries(topic, partitions, position), timeout)
        return {number: found.offset for number, found in answers.items() if not found.error.code}

    def _look_up(self, query: PositionQuery, reply: Callable[[Position], None]) -> None:
        def on_listed(response: pb.ListOffsetsResponse) -> None:
            listed = response.offsets[0]
            reply(Position(error=listed.error, offset=listed.offset, deleted_below=listed.deleted_below))

        if query.HasField("log"):
            self._offsets.list_offsets(pb.ListOffsetsRequest(partitions=[query.log]), on_listed)
        elif found := self._queues.find(query.queue, lambda error: reply(Position(error=error))):
            stats = stats_of(found)
            log = found.log
            unsettled = stats.ready + stats.leased + stats.delayed - log.delayed
            missed = stats.totals.get("missed", 0)
            reply(Position(offset=stats.floor_offset, unsettled=unsettled, leader_epoch=log.term, missed=missed))
