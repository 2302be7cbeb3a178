"""The simulator's check of the invariants of a node's consumers, through their private fields.

- A `Subscription` receives a queue's messages from the leader of one partition. A delivery is *held* until the client
  *settles* it, as with an ack. The settlement is then *unsent*, and then *uncommitted* until the leader confirms it.
- A `Window` limits how many messages one client holds, over the subscriptions of all partitions.
- A `StreamCursor` is one consumer of an AMQP stream. Cursors at the same position can share one fetch.

An *inbox* has the messages that have arrived, and that the client has not been given yet.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from quorumlog.node.broker.amqp.streams.cursor import StreamCursor
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.consuming.subscription import Subscription
from quorumlog.node.broker.consuming.window import Window
from quorumlog.node.listeners.mqtt.connection import MqttConnection
from quorumlog.node.net.link import StreamHandler


def broken_invariants(broker: Broker, connections: Iterable[StreamHandler]) -> Iterator[str]:
    """Describe each invariant that a node's consumers break. Call it between two iterations of its event loop."""
    subscriptions = broker.parts.subscriptions
    for reader in subscriptions.readers:
        if isinstance(reader, Subscription) and not reader.ended:
            yield from _of_subscription(reader)
        elif isinstance(reader, StreamCursor):
            yield from _of_stream_cursor(reader)
    for window in (*subscriptions.stream_windows, *_mqtt_windows(connections)):
        yield from _of_window(window)


def _mqtt_windows(connections: Iterable[StreamHandler]) -> Iterator[Window]:
    """The windows of MQTT's shared subscriptions. Only their connections know them: a stopping node awaits none."""
    for connection in connections:
        session = connection._session if isinstance(connection, MqttConnection) else None
        if session is not None and session.deliverer is not None:
            for member in session.deliverer.members.values():
                yield member._window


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
    # Settlements are numbered. A return is any settlement but an ack, and a release is one kind of return.
    if not one._last_release <= one._last_return <= one._settlements:
        yield "a subscription waits for a settlement that it has not made"


def _of_window(one: Window) -> Iterator[str]:
    if len(one.unsettled) + len(one._settled) > one.size:
        yield "a window holds more than its size"
    numbers = list(one.unsettled)
    if numbers != sorted(numbers) or max(numbers, default=0) > one.taken:
        yield "a window's deliveries are out of order"
    # `_isolated` is the number of a delivery that the client must hold alone, or 0.
    if one._isolated and one._isolated not in one.unsettled:
        yield "a window isolates a settled delivery"
    # A partition waits for credit in `_line`, then for messages in `_turns`, and is in `_ready` once it has some.
    if len({*one._line, *one._turns, *one._ready}) != len(one._line) + len(one._turns) + len(one._ready):
        yield "a window has a partition in two places"
    if any(partition.inbox and partition not in one._ready for partition in one.partitions):
        yield "a window overlooks a partition's messages"
    # `_gathering` is the timer that passes the settlements in `_settled` on to the partitions.
    if (one._gathering is not None) != bool(one._settled):
        yield "a window's settlements and their timer disagree"


def _of_stream_cursor(one: StreamCursor) -> Iterator[str]:
    offsets = [*(delivery.offset for delivery, _ in one.inbox), one._buffer.offset]
    if offsets != sorted(set(offsets)):
        yield "a stream cursor's messages are out of order"
    has_messages = bool(one.inbox or one._buffer)
    if has_messages and not one._started:
        yield "a stream cursor has messages before it knows its start"
    # A cursor that is asking the leader may offer its fetch to others. Only one that is not may join another's.
    if (one._joined if one._asking else one._offered) is not None:
        yield "a stream cursor's shared fetch and its own request disagree"
    fetch = one._offered or one._joined
    if fetch is not None and (has_messages or one._fetches.get(one._position) is not fetch):
        yield "a stream cursor has moved away from the fetch that it shares"
    if one._held_bytes < one._buffer.size_bytes and one._failure is None:
        yield "a stream cursor holds batches whose memory is not counted"
    if one.ended and (one._held_bytes or one._link.session is not None):
        yield "an ended stream cursor keeps its memory or its link"
