"""The simulator's check of the invariants that the docstrings of `Subscription`, `Window` and `StreamCursor` state.

It reads private fields of those classes, which explain each field.
"""

from __future__ import annotations

from collections.abc import Iterator

from quorumlog.node.broker.amqp.streams.cursor import StreamCursor
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.consuming.subscription import Subscription
from quorumlog.node.broker.consuming.window import Window


def broken_invariants(broker: Broker) -> Iterator[str]:
    """Describe each invariant that a node's consumers break. Call it between two steps of the node."""
    subscriptions = broker.parts.subscriptions
    for reader in subscriptions.readers:
        if isinstance(reader, Subscription) and not reader.ended:
            yield from _of_subscription(reader)
        elif isinstance(reader, StreamCursor):
            yield from _of_stream_cursor(reader)
    for window in subscriptions.stream_windows:
        yield from _of_window(window)


def _of_subscription(one: Subscription) -> Iterator[str]:
    sent = [delivery for request in one._uncommitted for delivery, _ in request.settlements]
    settling = sent + [delivery for delivery, _ in one._unsent]
    if len({*one._held, *settling}) != len(one._held) + len(settling):
        yield "a subscription has a delivery in two places"
    if any(delivery not in one._held for delivery, _ in one.inbox):
        yield "a subscription has a settled delivery in its inbox"
    if one._cancelled and one.inbox:
        yield "a cancelled subscription keeps messages in its inbox"
    if one._settlements != one._committed_settlements + len(settling):
        yield "a subscription has lost count of its settlements"
    sequences = [one._committed, *(request.sequence for request in one._uncommitted)]
    if sequences != sorted(set(sequences)) or sequences[-1] > one._sequence:
        yield "a subscription's requests are out of order"
    if not one._last_release <= one._last_return <= one._settlements:
        yield "a subscription waits for a settlement that it has not made"


def _of_window(one: Window) -> Iterator[str]:
    if len(one.unsettled) + len(one._settled) > one.size:
        yield "a window holds more than its size"
    numbers = list(one.unsettled)
    if numbers != sorted(numbers) or max(numbers, default=0) > one.taken:
        yield "a window's deliveries are out of order"
    if one._isolated and one._isolated not in one.unsettled:
        yield "a window isolates a settled delivery"
    if len({*one._line, *one._turns, *one._ready}) != len(one._line) + len(one._turns) + len(one._ready):
        yield "a window has a partition in two places"
    if any(partition.inbox and partition not in one._ready for partition in one.partitions):
        yield "a window overlooks a partition's messages"
    if (one._gathering is not None) != bool(one._settled):
        yield "a window's settlements and their timer disagree"


def _of_stream_cursor(one: StreamCursor) -> Iterator[str]:
    offsets = [*(delivery.offset for delivery, _ in one.inbox), one._buffer.offset]
    if offsets != sorted(set(offsets)):
        yield "a stream cursor's messages are out of order"
    has_messages = bool(one.inbox or one._buffer)
    if has_messages and not one._started:
        yield "a stream cursor has messages before it knows its start"
    if (one._joined if one._asking else one._offered) is not None:
        yield "a stream cursor's shared fetch and its own request disagree"
    fetch = one._offered or one._joined
    if fetch is not None and (has_messages or one._fetches.get(one._position) is not fetch):
        yield "a stream cursor has moved away from the fetch that it shares"
    if one._held_bytes < one._buffer.size_bytes and one._failure is None:
        yield "a stream cursor holds batches whose memory is not counted"
    if one.ended and (one._held_bytes or one._link.session is not None):
        yield "an ended stream cursor keeps its memory or its link"
