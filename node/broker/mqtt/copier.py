"""Writes the keeper's copies of retained messages to `mqtt.retained`."""

from __future__ import annotations

from functools import partial

from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.produce.exemptions import Exempt
from quorumlog.node.broker.produce.internal_producer import InternalProducer
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.queues.moves import MoveId
from quorumlog.node.queues.replicated.move_receipts import NO_QUEUE
from quorumlog.node.queues.replicated.state import SERIAL_BITS
from quorumlog.node.util.range_set import RangeSet
from quorumlog.node.util.tasks import Callback, check
from quorumlog.proto import client_pb2 as pb


class _Fence:
    """A source of moves that has finished with all numbers below one."""

    def __init__(self, group_id: int, number: int) -> None:
        self.source = (NO_QUEUE, group_id)
        self._number = number

    def finished(self) -> bytes:
        return RangeSet([(0, self._number)]).encode()


class Copier:
    """Writes are numbered like a queue's moves, beginning with the keeper's term, and each cancels all lower numbers.

    So a write that was held up in the network, or comes from a deposed keeper, never replaces a newer copy.
    """

    def __init__(self, producer: InternalProducer) -> None:
        self._producer = producer
        self._serial = 0

    async def copy(self, leader: LeaderTerm, target: Topic, records: list[pb.Record]) -> None:
        """Call it once at a time. Raises Refused."""
        self._serial += 1
        number = leader.term << SERIAL_BITS | self._serial
        write_id = MoveId(_Fence(leader.replica.group_id, number), number)
        send = partial(self._producer.send, target.topic_id, 0, records, exempt=Exempt.ALL, write_id=write_id)
        check(await Callback[pb.Error | None](send))
