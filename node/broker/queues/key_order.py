"""Refuses the changes after which a queue that is ordered by key would have a key's messages in several partitions.

For writes, see `key_gate.py`.
"""

import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence

from quorumlog.node.broker.queues.key_census import KeyCensus
from quorumlog.node.metadata.key_placement import is_guarded, keeps_placements
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.util.tasks import Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import Position, PositionQuery, WaitingKeysQuery

AskPositions = Callable[[Topic, Mapping[int, PositionQuery]], Awaitable[Mapping[int, Position]]]


async def refuse_backlog(ask: AskPositions, topic: Topic, queues: Sequence[pb.Queue]) -> pb.Error | None:
    """Return the reason why partitions cannot be added now, if one of the topic's ordered `queues` is not drained."""
    for queue in queues:
        queries = {
            number: PositionQuery(queue=pb.QueuePartition(queue=queue.name, queue_id=queue.queue_id, partition=number))
            for number in range(len(topic.partitions))
        }
        positions = await ask(topic, queries)
        reader = f"group {queue.group!r}" if queue.group else f"queue {queue.name!r}"
        if unsettled := sum(position.unsettled for position in positions.values()):
            message = (
                f"cannot add partitions to topic {topic.name!r}: {reader} keeps the order of keys, and has "
                f"{unsettled:,} unsettled messages that newer ones would overtake"
            )
            delete = (
                f"group delete {shlex.quote(queue.group)}" if queue.group else f"queue delete {shlex.quote(queue.name)}"
            )
            hint = f"pause the producers until it is drained; if nothing reads it any more: quorumlog {delete}"
            return make_error(pb.INVALID_REQUEST, message, hint=hint)
        for number, position in positions.items():
            if position.error.code:
                message = f"cannot tell whether {reader} is drained in partition {number}: {position.error.message}"
                return make_error(pb.NOT_YET_AVAILABLE, message, hint="try again, or run quorumlog doctor")
    return None


async def check_attachment(census: KeyCensus, catalogue: CatalogueState, request: pb.CreateQueueRequest) -> None:
    """Raise Refused if a new queue would begin with a key's records in several partitions."""
    topic = catalogue.topic(request.topic)
    if topic is None or topic.internal or topic.restoring or request.name in catalogue.queues:
        return  # the request is refused for that
    queue = pb.Queue(policy=request.policy, group=request.group, creator=request.creator)
    if len(topic.partitions) == 1 or not (is_guarded(queue) and keeps_placements(catalogue)):
        return
    starts = dict(enumerate(request.start_offsets))
    queries = [WaitingKeysQuery(list_from=starts.get(number, 0)) for number in range(len(topic.partitions))]
    places: dict[int, int] = {}
    for number, answer in enumerate(await census.ask(topic, queries)):
        for key in answer.keys:
            if (other := places.setdefault(key, number)) != number:
                message = (
                    f"queue {request.name!r} cannot be ordered by key: topic {topic.name!r} has records with the same "
                    f"key in partitions {other} and {number}, from different partitioners or partition counts"
                )
                hint = 'give all producers one partitioner, and start after those records: start="latest", --start end'
                raise Refused(make_error(pb.INVALID_REQUEST, message, hint=hint))
