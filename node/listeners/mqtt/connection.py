"""One MQTT connection, without IO: framing, time slices, backpressure, keep-alive and closing."""

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, override

from quorumlog.node.api.activity.connections import ClientConnection, DescribedConsumer, shown
from quorumlog.node.api.context import RequestContext, Reservation
from quorumlog.node.api.mqtt.access import count_refusal
from quorumlog.node.api.mqtt.session import MqttSession, prepare
from quorumlog.node.api.quotas import Ticket, limiter_of
from quorumlog.node.api.refusals import CONNECT
from quorumlog.node.listeners.mqtt.login import log_in
from quorumlog.node.mqtt import packets
from quorumlog.node.mqtt.packets import BASE_PACKET_BYTES_MAX, Ack, Connect, Disconnect, Encoder, Packet, Publish
from quorumlog.node.mqtt.wire import VERSION_NAMES, MqttError, Reason, protocol_error, read_varint
from quorumlog.node.net.connection import BaseConnection, ListenerContext
from quorumlog.node.net.link import Link, StreamHandler, other_protocol
from quorumlog.node.util import tasks
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto.quotas import PRODUCE_BYTES, REQUESTS

if TYPE_CHECKING:
    from quorumlog.node.listeners.mqtt.websocket import WebSocket

log = logging.getLogger(__name__)

BASE_BYTES: Final = 2 << 10
"""The memory that is counted for a connection before it has any data."""
READ_AHEAD_BYTES: Final = 64 << 10
"""While packets wait, up to this much more is read, so that a closed connection is noticed."""
UNREAD_BYTES_MAX: Final = 4 << 20
"""The most answers that may wait behind a full socket. Reading goes on, because a slow subscriber still sends acks."""
GRACE_SECONDS: Final = 0.25
"""The last wait before a silent client is closed. If this node has paused, the client's packets are read meanwhile."""
CONTESTED_SECONDS: Final = 60
"""If a connection loses its session to another one within this time, that is logged: two clients may share an id."""
_PING: Final = bytes((packets.PINGREQ << 4, 0))
_REQUESTS: Final = (Publish, packets.Subscribe, packets.Unsubscribe)
"""The packets that count against the user's quota."""


class _Throttled(NamedTuple):
    """A packet that waits for the user's quota."""

    ticket: Ticket
    packet: Packet
    size_bytes: int


class _Framed(NamedTuple):
    """The positions of a packet in the buffer."""

    start: int
    body_start: int
    end: int


def mqtt_connections(shared: ListenerContext) -> Callable[[Link], StreamHandler]:
    """Return the factory for a node's MQTT connections."""
    return partial(MqttConnection, shared)


class MqttConnection(BaseConnection):
    """The `StreamHandler` for MQTT clients.

    Packets are handled in order, and none while `_is_waiting` or `_throttled` is set. The exception is PINGREQ, which
    may be answered while a SUBSCRIBE or the like waits.

    The base class schedules the work. `_run` calls `_work` for one time slice now, `wake` soon, and `_retry_later`
    after a short pause. `defer` puts an action into `_deferred`, which the next time slice runs first.

    Invariants (the simulator checks them):

    - At most one of `_is_waiting` and `_throttled` is set.
    - `_encoder`, `_session` and `_is_accepted` are set in that order. `_session` goes with `_is_released`.
    - `_is_ending`, `_is_releasing` and `_is_released` become true in that order.
    - Until `_is_released`, `_memory` holds at least the bytes of `_buffer` and `_throttled`. Afterwards it holds none.
    """

    def __init__(self, shared: ListenerContext, link: Link) -> None:
        super().__init__(shared, link)
        self._shared = shared
        self._api = shared.api
        self._memory = Reservation(shared.api.pool, link.account, BASE_BYTES)
        """The connection's bytes in the node's memory pool for clients."""
        self._context = RequestContext(link.listener, link.principal, self._memory, link.host)
        """Who the client is: by its certificate at first, and then by its login."""
        self._buffer = bytearray()
        """Received bytes that are not handled yet, from the start of a packet."""
        self._websocket: WebSocket | None = None
        """Set if the client has begun with an HTTP request."""
        self._encoder: Encoder | None = None
        """Encodes packets for the client's version of MQTT. None before CONNECT."""
        self._session: MqttSession | None = None
        """None until the client has logged in, and again once it is released."""
        self._listed: ClientConnection | None = None
        """Its entry in the node's list of connections, from the session's opening to its release."""
        self._disconnect: Disconnect | None = None
        """The client's DISCONNECT, which decides about its will."""
        self._throttled: _Throttled | None = None
        """The next packet, while it waits for the user's quota."""
        self._client_id = b""
        """Names the client in errors and logs. Empty before CONNECT."""
        self._keepalive_seconds = 0
        """The client's keep-alive. It is closed after 1.5 times as much silence; 0 means never."""
        self._unread_bytes = 0
        """The bytes written since the socket became full."""
        self._heard_at = self._clock.now()
        """When the client's silence began, in seconds of the monotonic clock."""
        self._has_data = False
        """Whether any bytes have come. The first byte decides between WebSocket and plain MQTT."""
        self._is_woken = False
        """Whether `wake` was called during the current `_work`, which must then run again."""
        self._is_accepted = False
        """Whether CONNACK has accepted the client. From then on, DISCONNECT tells it of an error."""
        self._is_waiting = False
        """Whether CONNECT, SUBSCRIBE or UNSUBSCRIBE is being handled."""
        self._is_held_back = False
        """Whether the node leaves the client's packets unread, so that its silence proves nothing."""
        self._is_gone = False
        """Whether the client has closed. Whole packets in `_buffer` are still handled."""
        self._is_ending = False
        """Whether the node has closed, and handles no more packets."""
        self._is_releasing = False
        """Whether the session's release has begun."""
        self._is_released = False
        """Whether the session's release has ended, and the memory is freed."""
        self._check_later(shared.config.handshake_timeout_seconds, self._check_handshake)

    @property
    def busy(self) -> bool:
        """See StreamHandler. A subscriber may be silent for ever, so only its keep-alive ends a connection."""
        return True

    def on_data(self, data: bytes) -> None:
        """See StreamHandler."""
        if self._is_ending or self._is_gone:
            return
        is_first = not self._has_data
        self._has_data = True
        if is_first and data.startswith(b"G"):  # HTTP's GET
            from quorumlog.node.listeners.mqtt import websocket  # slow to import

            self._websocket = websocket.WebSocket(self.link)
        if self._websocket is not None:
            data = self._websocket.receive(data)
            self._is_gone = self._websocket.has_ended
        self._heard_at = self._clock.now()
        self._memory.hold(len(data))
        self._buffer += data
        if self._is_waiting and self._is_accepted and data == _PING:
            self._answer_ping_early()
        self._run()
        if self._session is not None and (publisher := self._session.publisher) is not None and publisher.is_awaited:
            self.link.acknowledge()  # paho leaves Nagle's algorithm on

    def _answer_ping_early(self) -> None:
        """Answer the PINGREQ at the end of the buffer, ahead of the packets that wait.

        After a restore, SUBSCRIBE can wait long for retained messages. Its client must not give up meanwhile.
        """
        ping_start = len(self._buffer) - len(_PING)
        is_a_packet = any(packet.start == ping_start for packet in self._buffered_packets())
        if is_a_packet and self._session is not None:  # otherwise these bytes are part of another packet
            del self._buffer[ping_start:]
            self._memory.release(len(_PING))
            self._session.client.output.append(packets.PONG)

    def _buffered_packets(self) -> Iterator[_Framed]:
        """Where the whole packets in the buffer are."""
        start = 0
        with suppress(MqttError):  # a malformed packet is refused in its turn
            while start < len(self._buffer) and (header := read_varint(self._buffer, start + 1)) is not None:
                size_bytes, body_start = header
                end = body_start + size_bytes
                if end <= len(self._buffer):
                    yield _Framed(start, body_start, end)
                start = end

    def _buffered_disconnect(self) -> Disconnect | None:
        """The client's DISCONNECT, if it has come, but still waits behind other packets."""
        assert self._encoder is not None
        for start, body_start, end in self._buffered_packets():
            if self._buffer[start] == packets.DISCONNECT << 4:
                with suppress(MqttError):
                    packet = packets.decode(
                        self._buffer[start], bytes(self._buffer[body_start:end]), self._encoder.version
                    )
                    assert isinstance(packet, Disconnect)
                    return packet
        return None

    def on_writable(self) -> None:
        """See StreamHandler."""
        self._unread_bytes = 0
        self.wake()

    def on_closed(self) -> None:
        """See StreamHandler. Packets that were read in full are still handled: a client may publish and then close."""
        self._is_gone = True
        self.wake()

    def on_stopping(self) -> None:
        """See StreamHandler."""
        self._end_soon(Reason.SERVER_SHUTTING_DOWN, "the node is shutting down: connect to another one")

    def is_drained(self, silent_seconds: float) -> bool:
        """Whether its session is released."""
        return self._is_released

    def _end_soon(self, reason: Reason, text: str) -> None:
        self.defer(partial(self._end, MqttError(reason, text)))

    @override
    def wake(self) -> None:
        """Continue soon, even if this is called inside `_work`."""
        self._is_woken = True
        super().wake()

    @override
    def _work(self) -> bool:
        """Run one time slice, and close the connection on any error. Returns whether to run again."""
        self._is_woken = False
        try:
            with self._api.working(self._context):
                try:
                    again = self._advance()
                except MqttError as error:
                    error.__traceback__ = None  # the session keeps the error, whose frames would keep the session
                    self._end(error)
                    again = False
                self._release_if_ended()
        except Exception:
            log.exception("internal error in an MQTT connection")
            self._api.count_bug()
            again = not self._is_ending
            self._is_waiting = False
            self._end(MqttError(Reason.UNSPECIFIED_ERROR, "internal error"))
        return again or self._is_woken

    def _advance(self) -> bool:
        """Work for one time slice. Returns whether work is left."""
        while self._deferred:
            self._deferred.popleft()()
        is_over_time_share = self.link.throttled  # it has used too much event-loop time; this is not the user's quota
        again = False
        if not self._is_ending:
            self._raise_if_session_ended()
            again = not is_over_time_share and self._read_packets()
            self._raise_if_session_ended()
        if self._is_ending:
            return False
        self._is_held_back = is_over_time_share or not self._may_go_on()
        # End once the client has closed and its last packets are handled. Do not wait for a login, which may then
        # never return.
        may_have_packets = again or self._is_held_back
        is_logging_in = self._is_waiting and self._session is None
        if self._is_gone and (is_logging_in or not may_have_packets):
            self._end(None if self._websocket is None else self._websocket.error)
            return False
        must_poll = self._send()
        has_read_enough = self._is_held_back and len(self._buffer) > READ_AHEAD_BYTES
        is_paused = has_read_enough or self._is_short_of_memory()
        self._is_held_back |= is_paused
        self.link.set_reading(not is_paused)
        if must_poll or is_paused or is_over_time_share or self._throttled is not None:
            self._retry_later()
        return again

    def _raise_if_session_ended(self) -> None:
        if self._session is not None and (error := self._session.client.error) is not None:
            raise error

    def _is_short_of_memory(self) -> bool:
        """Whether to stop reading from the socket, because the node's memory pool for clients is full."""
        is_short = not (self._memory.has_room or self._is_gone)
        # The memory of a half-read packet is freed only by reading the rest. So one connection at a time may read on
        # despite the full pool: it holds the *overdraft*. Only connections with such a packet ask for it.
        if is_short and self._buffer and self.link.writable and not self._is_held_back:
            return not self._overdraft.acquire(self, self._clock.now())
        self._overdraft.release(self)
        return is_short

    def _may_go_on(self) -> bool:
        """Whether the next packet may be handled. Acks that are ready go out first, which may make room for it."""
        publisher = None if self._session is None else self._session.publisher
        if publisher is not None:
            publisher.replies.flush()
        return not (self._is_waiting or self._throttled or (publisher is not None and publisher.is_full))

    def _read_packets(self) -> bool:
        """Handle the whole packets in the buffer. Returns True if it has stopped because the time slice is over."""
        buffer = self._buffer
        start = 0
        if self._throttled is not None and not self._throttled.ticket.seconds_left():
            throttled, self._throttled = self._throttled, None
            self._memory.release(throttled.size_bytes)
            self._handle(throttled.packet)
        try:
            while start < len(buffer) and not self._is_ending and self._may_go_on():
                if self._encoder is None and buffer[0] != packets.CONNECT << 4:
                    raise protocol_error(other_protocol(bytes(buffer[:4])) or "the first packet is not MQTT's CONNECT")
                if (header := read_varint(buffer, start + 1)) is None:
                    break
                body_bytes, body_start = header
                end = body_start + body_bytes
                if end - start > BASE_PACKET_BYTES_MAX:
                    self._check_large_packet(end - start)
                if end > len(buffer):
                    break
                first_byte = buffer[start]
                start = end
                self._on_packet(first_byte, bytes(buffer[body_start:end]))
                self._raise_if_session_ended()
                if self.out_of_time:
                    return True
        finally:
            del buffer[:start]
            self._memory.release(start)
        return False

    def _check_large_packet(self, size_bytes: int) -> None:
        if self._session is None:
            text = f"CONNECT has {size_bytes} bytes, and may have {BASE_PACKET_BYTES_MAX}"
            raise MqttError(Reason.PACKET_TOO_LARGE, text)
        self._session.check_packet_size(size_bytes)

    def _on_packet(self, first_byte: int, body: bytes) -> None:
        """Decode a packet from its first byte and its body. Handle it, unless it must wait for the user's quota."""
        if self._encoder is None:
            self._encoder = Encoder(packets.version_of(body), properties={})
            self._memory.hold(len(body))  # the session keeps the will
            self._wait_for(self._open(packets.decode_connect(body)))
            return
        packet = packets.decode(first_byte, body, self._encoder.version)
        is_request = isinstance(packet, _REQUESTS)
        if is_request and (limiter := limiter_of(self._api, self._context.principal)) is not None:
            ticket = (
                limiter.enqueue(PRODUCE_BYTES, len(body)) if isinstance(packet, Publish) else limiter.enqueue(REQUESTS)
            )
            if ticket is not None:
                self._throttled = _Throttled(ticket, packet, len(body))
                self._memory.hold(len(body))
                return
        self._handle(packet)

    def _handle(self, packet: Packet) -> None:
        session = self._session
        assert session is not None
        assert session.publisher is not None
        assert session.deliverer is not None
        if isinstance(packet, Publish):
            session.publisher.publish(packet)
        elif isinstance(packet, Ack) and packet.kind == packets.PUBREL:
            session.publisher.release(packet.packet_id)
        elif isinstance(packet, Ack):
            session.deliverer.on_ack(packet)
        elif isinstance(packet, packets.Subscribe):
            self._wait_for(session.subscribe(packet))
        elif isinstance(packet, packets.Unsubscribe):
            self._wait_for(session.unsubscribe(packet))
        elif isinstance(packet, Disconnect):
            if packet.expiry_seconds and not session.client.is_persistent:
                raise protocol_error("DISCONNECT sets a session expiry, but CONNECT had none")
            self._disconnect = packet
            self._end(error=None)
        else:  # PINGREQ
            session.client.output.append(packets.PONG)

    def _wait_for(self, work: Awaitable[None]) -> None:
        """Handle no further packet until the work has ended."""

        async def run() -> None:
            try:
                await work
            finally:
                self._is_waiting = False

        self._is_waiting = True
        tasks.run(run(), self.defer)

    async def _open(self, connect: Connect) -> None:
        """Handle CONNECT: log in, claim the session, list the connection for operators, and start the keep-alive."""
        self._encoder = Encoder(connect.version, connect.properties)
        self._client_id = connect.client_id
        origin = None if self._websocket is None else self._websocket.origin
        # An Origin that names this very port comes from a client library, so it does not count as a web page. That
        # is trusted only with a client certificate: without TLS, a page could point its own DNS name at this node.
        if self._websocket is not None and self._websocket.is_own_origin and self.link.principal is not None:
            origin = None
        self._context = await log_in(self._api, self._shared.config, self._context, connect, origin)
        session = await prepare(self._api, self._context, connect, self.wake)
        if self._is_ending:
            session.close(disconnect=None, done=lambda: None)
            return
        self._session = session
        self._client_id = session.client.client_id
        # A client that has closed still needs its session if it has sent further packets.
        await session.open(connect, is_wanted=lambda: not self._is_gone or bool(self._buffer))
        if not self._is_ending:
            close = partial(self._end_soon, Reason.ADMINISTRATIVE_ACTION)
            listed = self._api.connections.add("mqtt", self._context, self._clock, close)
            self._listed = listed
            listed.name = shown(self._client_id.decode())
            listed.add_details = self._add_details
            listed.consumers[self._consumers] = None  # the dict is a set of functions that list consumers
            self._keepalive_seconds = connect.keepalive_seconds
            self._heard_at = self._clock.now()
            if self._keepalive_seconds:
                self._check_keepalive()

    def _send(self) -> bool:
        """Write answers and deliveries. Returns whether deliveries wait for something that must be polled."""
        if (session := self._session) is None or session.deliverer is None:
            return False
        must_poll = session.deliverer.send(writable=self.link.writable and not self._is_gone)
        self._flush()
        if self._unread_bytes > UNREAD_BYTES_MAX:
            raise MqttError(Reason.QUOTA_EXCEEDED, "the client keeps sending, but does not read the answers")
        return must_poll

    def _flush(self) -> None:
        if self._session is not None and (output := self._session.client.output):
            self._is_accepted = True  # a session's first output is the CONNACK that accepts it
            self._write(b"".join(output))
            output.clear()

    def _write(self, data: bytes) -> None:
        self._unread_bytes += 0 if self.link.writable else len(data)
        (self._websocket or self.link).write(data)

    def _add_details(self, described: ap.Connection) -> None:
        described.heartbeat_seconds = self._keepalive_seconds
        assert self._encoder is not None
        version = VERSION_NAMES[self._encoder.version]
        transport = "" if self._websocket is None else " over WebSocket"
        described.properties["version"] = f"MQTT {version}{transport}"

    def _consumers(self) -> Iterator[DescribedConsumer]:
        """Describe each subscription for operators, as a consumer. Only a shared one has a queue and jobs."""
        if self._session is not None and (deliverer := self._session.deliverer) is not None:
            plain = [(one, None) for one in deliverer.subscriber.filters.values()]
            shared = [(one.subscription, one) for one in deliverer.members.values()]
            for one, member in [*plain, *shared]:
                qos = one.options & packets.QOS_MASK
                consumer = ap.Consumer(tag=shown(one.name.decode()), no_ack=qos == 0)
                jobs = () if member is None else member.describe(consumer)
                yield consumer, jobs

    def _check_handshake(self) -> None:
        if self._encoder is None:
            self._end_soon(Reason.KEEP_ALIVE_TIMEOUT, "no CONNECT came in time (handshake_timeout_seconds)")

    def _check_keepalive(self, *, is_overdue: bool = False) -> None:
        if self._is_held_back:  # its packets may be unread
            self._heard_at = self._clock.now()
        if (left_seconds := self._heard_at + 1.5 * self._keepalive_seconds - self._clock.now()) > 0:
            self._check_later(left_seconds, self._check_keepalive)
        elif not is_overdue:
            self._check_later(GRACE_SECONDS, partial(self._check_keepalive, is_overdue=True))
        else:
            text = (
                f"the client chose a keep-alive of {self._keepalive_seconds} s, and was silent for half as long again"
            )
            self._end_soon(Reason.KEEP_ALIVE_TIMEOUT, text)

    def _end(self, error: MqttError | None) -> None:
        """Close the connection, and tell the client why."""
        if self._is_ending:
            return
        self._is_ending = True
        self._cancel_check()
        self._api.connections.remove(self._listed)
        self._overdraft.release(self)
        if (session := self._session) is not None:
            session.client.error = session.client.error or error or MqttError(Reason.SUCCESS, "the client has left")
            if session.publisher is not None:
                session.publisher.replies.flush()
        self._flush()
        if self._is_gone and self._encoder is not None and not self._is_accepted:
            error = None  # it gave up waiting
        if error is not None:
            if not self._has_reconnected(error):
                packet = "packet" if self._is_accepted else CONNECT
                count_refusal(self._api, self._context, packet, self._client_id, error)
            if (encoder := self._encoder) is not None:
                last = encoder.disconnect(error) if self._is_accepted else encoder.refusal(error)
                if len(last) <= encoder.packet_bytes_max:
                    self._write(last)
        if self._websocket is not None:
            self._websocket.close()
        is_quiet = error is None or error.reason is Reason.SERVER_SHUTTING_DOWN or self._has_reconnected(error)
        self.link.close(None if is_quiet else f"client {shown(self._client_id.decode())!r}: {error}")

    def _has_reconnected(self, error: MqttError) -> bool:
        """Whether this looks like a device that has lost its network, and not like two clients with one id."""
        age_ms = 0 if self._listed is None else self._clock.wall_ms() - self._listed.connected_ms
        return error.reason is Reason.SESSION_TAKEN_OVER and age_ms > 1000 * CONTESTED_SECONDS

    def _release_if_ended(self) -> None:
        """Release a closed connection's session. A running claim or subscription must finish first."""
        is_session_busy = self._is_waiting and self._session is not None
        if self._is_ending and not self._is_releasing and not is_session_busy:
            self._is_releasing = True
            if self._session is None:
                self._on_released()
                return
            error = self._session.client.error
            if error is not None and error.reason is Reason.SESSION_TAKEN_OVER:
                # The client may have left in good order and returned, while this node was behind with its packets.
                self._disconnect = self._disconnect or self._buffered_disconnect()
            self._session.close(self._disconnect, self._on_released)

    def _on_released(self) -> None:
        self._is_released = True
        self._buffer = bytearray()
        self._memory.close()
        # Both refer to this connection.
        self._session = None
        self._listed = None
