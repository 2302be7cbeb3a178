"""Lists and clears retained MQTT messages for an operator, a page at a time, from this node's copy in memory."""

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from quorumlog.node.broker.mqtt.hub import Hub
from quorumlog.node.broker.produce.exemptions import Exempt
from quorumlog.node.broker.produce.internal_producer import InternalProducer
from quorumlog.node.mqtt.messages import RETAIN_HEADER
from quorumlog.node.mqtt.retained import SMALL_PAYLOAD_BYTES, Kept, message_of, payload_bytes_of, payload_crc
from quorumlog.node.util.tasks import Callback, check, pause, uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_admin_pb2 as ma

_INT64_MAX: Final = (1 << 63) - 1
"""The latest expiry that the response can carry."""
PAGE_MESSAGES: Final = 1000
PAGE_BYTES: Final = 256 << 10
"""A page also ends once its topic names take this much."""
TRIE_NODES_PER_SLICE: Final = 1024
"""How many nodes of the retained messages' trie are visited before yielding to the event loop."""


class _RetainedPage(NamedTuple):
    messages: list[Kept]
    """As they are held in memory, where a large one may lack its payload."""
    next: bytes
    """The last topic, if more may follow; otherwise empty."""


async def _select(hub: Hub, selector: ma.RetainedSelector, after: bytes, count_max: int) -> _RetainedPage:
    """Up to `count_max` unexpired messages that the selector matches, in order, from those after the topic `after`."""
    if selector.HasField("filter"):
        candidates = hub.retained.matching_in_order(selector.filter.encode(), after)
    else:
        candidates = hub.retained.all_in_order(after)
    owner = selector.user.encode() if selector.HasField("user") else None
    now_ms = hub.context.clock.wall_ms()
    found: list[Kept] = []
    size_bytes = 0
    for visited, kept in enumerate(candidates, 1):
        if not visited % TRIE_NODES_PER_SLICE:
            await pause()
        if kept is None:  # a node of the trie without a match, which only gives a chance to pause
            continue
        message = message_of(kept)
        is_of_owner = owner is None or owner == message.owner
        if is_of_owner and not message.has_expired(now_ms):
            found.append(kept)
            size_bytes += len(message.topic)
            if len(found) >= count_max or size_bytes >= PAGE_BYTES:
                return _RetainedPage(found, message.topic)
    return _RetainedPage(found, b"")


async def list_retained(hub: Hub, request: ma.ListRetainedRequest) -> ma.ListRetainedResponse:
    """One page of retained messages. The caller must have validated the selector's filter."""
    page = await _select(hub, request.selector, request.after, min(request.limit or PAGE_MESSAGES, PAGE_MESSAGES))
    response = ma.ListRetainedResponse(next=page.next)
    for kept in page.messages:
        message = message_of(kept)
        size_bytes = payload_bytes_of(kept)
        expires_ms = None if message.expires_ms is None else min(message.expires_ms, _INT64_MAX)
        # Only small payloads are listed. They are always in memory.
        payload = message.payload if size_bytes <= SMALL_PAYLOAD_BYTES else None
        response.messages.add(
            topic=message.topic.decode(),
            user=message.owner.decode(),
            qos=message.qos,
            size_bytes=size_bytes,
            payload=payload,
            expires_ms=expires_ms,
            payload_crc=payload_crc(kept),
        )
    return response


async def clear_retained(
    hub: Hub, producer: InternalProducer, request: ma.ClearRetainedRequest
) -> ma.ClearRetainedResponse:
    """Clear one page of the messages that the selector matches. Raises Refused."""
    page = await _select(hub, request.selector, request.after, PAGE_MESSAGES)
    if not request.dry_run:
        await clear_topics(hub, producer, [message_of(kept).topic for kept in page.messages])
    return ma.ClearRetainedResponse(cleared=len(page.messages), next=page.next)


def is_unchanged(hub: Hub, listed: ma.RetainedInfo) -> bool:
    """Whether a listed message is still the retained one of its topic."""
    if (kept := hub.retained.get(listed.topic.encode())) is None:
        return False
    message = message_of(kept)
    is_replaced = listed.HasField("payload_crc") and listed.payload_crc != payload_crc(kept)  # 0.8 lists none
    is_expired = message.has_expired(hub.context.clock.wall_ms())
    return message.owner == listed.user.encode() and not (is_replaced or is_expired)


async def clear_topics(hub: Hub, producer: InternalProducer, topics: Sequence[bytes]) -> None:
    """Publish an empty retained message to each, so that all nodes learn of it. Raises Refused."""
    if not topics:
        return
    retain = pb.Header(name=RETAIN_HEADER, value=b"1")
    records = [pb.Record(key=topic, value=b"", headers=[retain]) for topic in topics]
    # Clearing frees space, so no limit may refuse it. The topic has only partition 0.
    send = partial(producer.send, hub.messages_topic.topic_id, 0, records, exempt=Exempt.ALL)
    # The operator must learn the outcome, even if it loses its permission meanwhile.
    check(await uninterrupted(Callback[pb.Error | None](send)))
