"""The simulator's check of the invariants of a node's AMQP and MQTT connections, through their private fields.

Each check yields a sentence that says what is wrong. `_held_bytes` is the memory that a connection has reserved, which
must cover the input that it has not handled yet.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise

from quorumlog.node.listeners.amqp.connection import AmqpConnection, _State
from quorumlog.node.listeners.mqtt.connection import MqttConnection
from quorumlog.node.net.link import StreamHandler


def broken_invariants(connections: Iterable[StreamHandler]) -> Iterator[str]:
    """Describe each invariant that these connections break. Call it between event-loop iterations."""
    for connection in connections:
        if isinstance(connection, AmqpConnection):
            yield from _of_amqp(connection)
        elif isinstance(connection, MqttConnection):
            yield from _of_mqtt(connection)


def _of_amqp(connection: AmqpConnection) -> Iterator[str]:
    client = connection._client
    state = connection._state
    # The states are ordered: NEW, HANDSHAKE, OPENING (of the session), OPEN, CLOSING, CLOSED.
    is_closing = state >= _State.CLOSING
    if not is_closing and (connection._session is not None) != (state >= _State.OPENING):
        yield "an AMQP connection's session and state disagree"
    if connection._channels and state not in (_State.OPEN, _State.CLOSING):
        yield "an AMQP connection has channels while it is not open"
    if connection._failed and not is_closing:
        yield "an AMQP connection goes on after it has failed"
    # A `leaving` client takes no more deliveries. `_blocked` and `_publish_waits` say that publishing is held up.
    if is_closing and (not client.leaving or connection._blocked or connection._publish_waits):
        yield "a closing AMQP connection still delivers or blocks"
    unhandled_bytes = len(connection._buffer) - connection._position
    if unhandled_bytes < 0 or (state is not _State.CLOSED and client.memory._held_bytes < unhandled_bytes):
        yield "an AMQP connection has lost count of its input"
    # `_unread_bytes` counts deliveries written to a full socket, and `_unsent` is output that waits for the link.
    if connection._unread_bytes < 0 or (
        client.disconnected and (connection._unread_bytes or connection._unsent is not None)
    ):
        yield "an AMQP connection has lost count of its output"


def _of_mqtt(connection: MqttConnection) -> Iterator[str]:
    # `_is_waiting` says that a packet is being handled, and `_throttled` is a packet that waits for the user's quota.
    if connection._is_waiting and connection._throttled is not None:
        yield "an MQTT connection handles two packets at once"
    # Opening sets the encoder, then the session, and then accepts the client.
    opening = connection._encoder is not None, connection._session is not None, connection._is_accepted
    if not connection._is_released and _skips_a_step(*opening):
        yield "an MQTT connection has skipped a step of opening"
    # Closing stops handling packets, then begins to release the session, and then has released it.
    if _skips_a_step(connection._is_ending, connection._is_releasing, connection._is_released):
        yield "an MQTT connection has skipped a step of closing"
    input_bytes = len(connection._buffer) + (0 if connection._throttled is None else connection._throttled.size_bytes)
    if not connection._is_released and connection._memory._held_bytes < input_bytes:
        yield "an MQTT connection has lost count of its input"
    if connection._is_released and connection._memory._held_bytes:
        yield "a released MQTT connection holds memory"


def _skips_a_step(*are_done: bool) -> bool:
    """Whether a step is done although the one before it is not."""
    return any(later and not earlier for earlier, later in pairwise(are_done))
