"""Refuses the changes after which a queue that orders or limits each key would have one in several partitions.

For writes, see `key_gate.py`.
"""

import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence

from quorumlog.node.broker.queues.key_census import KEYS_MAX, RECORDS_MAX, KeyCensus
from quorumlog.node.metadata.key_placement import is_guarded, keeps_placements, never_grew
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.util.tasks import Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import Position, PositionQuery, WaitingKeysQuery

AskPositions = Callable[[Topic, Mapping[int, PositionQuery]], Awaitable[Mapping[int, Position]]]


async def refuse_backlog(ask: AskPositions, topic: Topic, queues: Sequence[pb.Queue]) -> pb.Error | None:
    """Return the reason why partitions cannot be added now, if one of the topic's `queues` is not drained."""
    for queue in queues:
        positions = await ask(topic, _position_queries(topic, queue))
        reader = f"group {queue.group!r}" if queue.group else f"queue {queue.name!r}"
        if unsettled := sum(position.unsettled for position in positions.values()):
            promise = "keeps the order of keys" if queue.policy.ordered_by_key else "has max_running_per_key"
            effect = "overtake" if queue.policy.ordered_by_key else "run beside"
            message = (
                f"cannot add partitions to topic {topic.name!r}: {reader} {promise}, and has "
                f"{unsettled:,} unsettled messages that newer ones would {effect}"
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
    if found := await _shared_key(census, topic, [starts.get(number, 0) for number in range(len(topic.partitions))]):
        promise = "be ordered by key" if request.policy.ordered_by_key else "have max_running_per_key"
        hint = 'give all producers one partitioner, and start after those records: start="latest", --start end'
        raise Refused(make_error(pb.INVALID_REQUEST, f"queue {request.name!r} cannot {promise}: {found}", hint=hint))


async def check_new_limit(
    census: KeyCensus, ask: AskPositions, catalogue: CatalogueState, request: pb.AlterQueueRequest
) -> None:
    """Raise Refused if a queue would get `max_running_per_key` while a key may wait in several partitions."""
    queue = catalogue.queues.get(request.name)
    sets_limit = "max_running_per_key" in request.fields and request.policy.max_running_per_key
    if queue is None or not sets_limit or is_guarded(queue) or not keeps_placements(catalogue):
        return
    topic = catalogue.topics[queue.topic]
    if len(topic.partitions) == 1 or queue.group or queue.creator:
        return  # see `refuse_partitions`
    positions = await ask(topic, _position_queries(topic, queue))
    for number, position in positions.items():
        if position.error.code:
            message = f"cannot tell what waits in partition {number} of queue {queue.name!r}: {position.error.message}"
            raise Refused(make_error(pb.NOT_YET_AVAILABLE, message, hint="try again, or run quorumlog doctor"))
    listed_max = min(RECORDS_MAX, KEYS_MAX // len(topic.partitions))
    if not never_grew(topic) and any(position.unsettled > listed_max for position in positions.values()):
        found = f"topic {topic.name!r} has got more partitions, and too many messages wait to compare their keys"
    else:
        found = await _shared_key(census, topic, [positions[number].offset for number in range(len(topic.partitions))])
    if found:
        message = f"queue {queue.name!r} cannot have max_running_per_key yet: {found}"
        hint = "give all producers one partitioner, and set the limit once those messages are settled"
        raise Refused(make_error(pb.INVALID_REQUEST, message, hint=hint))


async def _shared_key(census: KeyCensus, topic: Topic, starts: Sequence[int]) -> str:
    """Say which two partitions share a key from these offsets on; empty if none do. Raises Refused."""
    places: dict[int, int] = {}
    for number, answer in enumerate(await census.ask(topic, [WaitingKeysQuery(list_from=start) for start in starts])):
        for key in answer.keys:
            if (other := places.setdefault(key, number)) != number:
                return (
                    f"topic {topic.name!r} has records with the same key in partitions {other} and {number}, "
                    "from different partitioners or partition counts"
                )
    return ""


def _position_queries(topic: Topic, queue: pb.Queue) -> dict[int, PositionQuery]:
    return {
        number: PositionQuery(queue=pb.QueuePartition(queue=queue.name, queue_id=queue.queue_id, partition=number))
        for number in range(len(topic.partitions))
    }
