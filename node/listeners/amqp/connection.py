"""One AMQP connection, without IO: framing, time slices, backpressure, heartbeats and closing."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from enum import IntEnum
from functools import partial
from math import inf
from typing import Final, override

from quorumlog.node.amqp.errors import AmqpError, ReplyCode
from quorumlog.node.amqp.message import BODY_BYTES_MAX
from quorumlog.node.api.activity.connections import ClientConnection, DescribedConsumer
from quorumlog.node.api.amqp import AmqpSession
from quorumlog.node.api.context import RequestContext, Reservation
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.listeners.amqp import codec
from quorumlog.node.listeners.amqp.channel import Channel, as_amqp_error
from quorumlog.node.listeners.amqp.client import TRANSIENT_BYTES_MAX, AmqpClientState
from quorumlog.node.listeners.amqp.codec import ACK_BYTES, ACK_FRAME_BYTES, FRAME_HEADER, PROTOCOL_HEADER, Method
from quorumlog.node.listeners.amqp.handshake import AmqpHandshake
from quorumlog.node.listeners.amqp.throttling import BLOCKED_BYTES, BLOCKED_SECONDS
from quorumlog.node.listeners.amqp.unsent import UnsentOutput
from quorumlog.node.net.connection import TIME_SLICE_SECONDS, BaseConnection, ListenerContext
from quorumlog.node.net.link import Link, StreamHandler, other_protocol
from quorumlog.node.util import tasks
from quorumlog.node.util.callbacks import ignore
from quorumlog.proto import activity_pb2 as ap

BASE_BYTES: Final = 8 << 10
PENDING_BYTES_MAX: Final = 8 << 20
"""No more frames are handled while this many bytes of commands and publishes wait for the node."""
READ_AHEAD_BYTES: Final = 256 << 10
"""While frames wait, up to this much more is read, so that a closed connection is noticed."""
LARGE_WRITE_BYTES: Final = 256 << 10
"""More deliveries than this are written in pieces, if one of their bodies fills a frame. Many small messages need
no pieces, because the memory for prefetching limits them.
"""
OVERDRAFT_POOL_SHARE_MAX: Final = 3 / 4
"""No overdraft is given while the pool is fuller than this. A client can begin a message on every channel, so the
size of one message is no limit.
"""
TICK_SECONDS: Final = 0.5
IDLE_TICK_SECONDS: Final = 15.0
"""The longest tick of a connection that has had no work. Any work ends it."""
PROBE_SECONDS: Final = 5.0
"""How often a heartbeat is sent while a publish waits. Without reading, only a write notices a closed socket."""
CLOSE_OK_SECONDS: Final = 3.0
_CLOSE_OK: Final = codec.method_frame(0, Method.CONNECTION_CLOSE_OK)
_PUBLISH: Final = Method.BASIC_PUBLISH.prefix
_ACK: Final = Method.BASIC_ACK.prefix


class _State(IntEnum):
    """The states of a connection. It may skip some, but never goes back."""

    NEW = 0
    """It waits for the protocol header."""
    HANDSHAKE = 1
    """The client logs in, agrees on limits, and names its virtual host."""
    OPENING = 2
    """The node opens the session. Further frames wait."""
    OPEN = 3
    CLOSING = 4
    """No more frames are read, and the channels finish their work."""
    CLOSED = 5
    """All channels have ended. The session and the socket close next."""


def amqp_connections(shared: ListenerContext) -> Callable[[Link], StreamHandler]:
    """Return the factory for a node's AMQP connections."""
    return partial(AmqpConnection, shared)


class AmqpConnection(BaseConnection):
    """The `StreamHandler` for AMQP clients.

    Invariants (the simulator checks them):

    - It has no `_session` before OPENING, and has one while OPENING or OPEN.
    - It has channels only while OPEN or CLOSING.
    - After `_failed`, it is CLOSING or CLOSED. In those states the client is leaving, and nothing is blocked.
    - `_position` is within `_buffer`. Until CLOSED, the client's memory holds at least the bytes from there on.
    - `_unread_bytes` is not negative. Once the client is disconnected it is 0, and nothing is `_unsent`.
    """

    def __init__(self, shared: ListenerContext, link: Link) -> None:
        super().__init__(shared, link)
        api = shared.api
        config = shared.config
        clock = shared.clock
        budgets = budgets_of(config)
        memory = Reservation(api.pool, link.account, BASE_BYTES)
        body_bytes_max = min(BODY_BYTES_MAX, budgets.request_bytes)
        kept_bytes_max = max(budgets.clients_bytes // 4, 2 * body_bytes_max)
        self._client = AmqpClientState(
            link,
            clock,
            memory,
            self.defer,
            self._fail,
            self._write,
            body_bytes_max,
            kept_bytes_max,
            api.refusals,
            api.count_bug,
        )
        """The state that it shares with its channels."""
        self._api = api
        self._context = RequestContext(link.listener, link.principal, memory)
        """Owns the connection's work. Its principal is that of the certificate, not of the login."""
        self._handshake = AmqpHandshake(api, config, self._client)
        self._session: AmqpSession | None = None
        """None until the handshake is complete."""
        self._listed: ClientConnection | None = None
        """Its entry in the node's list of connections, while it is OPEN."""
        self._state = _State.NEW
        self._channels: dict[int, Channel] = {}
        """By channel number. A closed channel stays until it has finished its work."""
        self._failed = False
        """Whether the node has closed the connection with an error. It then sends nothing more."""
        self._is_released = False
        """Whether it is CLOSED, and has also closed its session and released its memory."""

        # Input.
        self._buffer = b""
        """Received bytes. Those before `_position` are handled."""
        self._position = 0
        """Where the next frame begins in `_buffer`."""
        self._paused = False
        """Whether the socket is not read, because `_buffer` is full or memory is short."""
        self._pending_bytes_max = PENDING_BYTES_MAX
        """The limit for the client's `pending_bytes`. It is lower while the user is over quota."""
        self._publish_waits = False
        """Whether the next frame is a basic.publish that waits for disk space, or for a full transient queue."""
        self._blocked = ""
        """Why the client is blocked, as `connection.blocked` tells it. Empty if it is not."""

        # Output.
        self._unread_bytes = 0
        """The bytes of deliveries that were written since the socket became full. The client has not read them."""
        self._unsent: UnsentOutput | None = None
        """All output from a large delivery on, until the link has taken it."""
        self._close_when_sent = False
        """Whether to close the socket once `_unsent` is written."""

        # Time. A tick is the timer that checks heartbeats and deadlines.
        self._deadline = clock.now() + config.handshake_timeout_seconds
        """When to stop waiting for the handshake or for close-ok, in seconds of the monotonic clock; else infinite."""
        self._silent_seconds = 0.0
        """How long the client has sent nothing, counted in ticks. It stays 0 while the node holds the client back."""
        self._quiet_seconds = 0.0
        """How long the node has sent nothing, counted in ticks."""
        self._tick_began = 0.0
        """When the latest timer was set, in seconds of the monotonic clock."""
        self._tick_seconds = 0.0
        """Its delay: TICK_SECONDS, or longer for an idle connection."""
        self._worked = False
        """Whether the connection has had work since that timer was set."""
        self._schedule_tick(TICK_SECONDS)

    @property
    def busy(self) -> bool:
        """See StreamHandler. A consumer may be silent for ever, so only heartbeats end an open connection."""
        return True

    def on_data(self, data: bytes) -> None:
        """See StreamHandler."""
        self._on_work()
        self._client.received_at = self._clock.now()
        self._silent_seconds = 0.0
        if self._state < _State.CLOSING:
            self._client.memory.hold(len(data))
            self._buffer = self._buffer[self._position :] + data
            self._position = 0
            self._run()
        elif self._failed and _CLOSE_OK in data:  # the framing may be lost
            self.link.close()

    def on_writable(self) -> None:
        """See StreamHandler."""
        self._add_unread(-self._unread_bytes)
        if self._unsent is None:
            self._on_sent()
        else:
            self.defer(self._unsent.flush)

    def _on_sent(self) -> None:
        self._unsent = None
        if self._close_when_sent:
            self.link.close()
        for channel in self._channels.values():
            channel.consuming.delivering.wake()

    def on_closed(self) -> None:
        """See StreamHandler. Frames that were read in full are still handled: a publisher may leave abruptly."""
        self._client.disconnected = True
        self._client.leaving = True
        self._cancel_check()
        if self._unsent is not None:
            self._unsent.close()
            self._unsent = None
        self._add_unread(-self._unread_bytes)
        for channel in self._channels.values():
            channel.publishing.check_flushed()
        self._let_go_if_ended()
        self.wake()

    def on_stopping(self) -> None:
        """See StreamHandler."""
        if _State.NEW < self._state < _State.CLOSING:
            self._client.sent_away = True
            self._fail(
                AmqpError(ReplyCode.CONNECTION_FORCED, "the node is shutting down: connect to another one"), None
            )

    def is_drained(self, silent_seconds: float) -> bool:
        """Whether its acks are committed, the messages that it held are back in their queues, and all is sent."""
        return not self._channels and self._unsent is None

    @override
    def _work(self) -> bool:
        self._on_work()
        with self._api.working(self._context):
            try:
                again = self._advance()
            except Exception as error:  # noqa: BLE001
                self._fail(as_amqp_error(self._client, error), None)
                again = True
            self._write()
        unhandled_bytes = len(self._buffer) - self._position
        self._paused = self._state < _State.CLOSING and (unhandled_bytes > READ_AHEAD_BYTES or self._short_of_memory())
        self.link.set_reading(not self._paused)
        if (throttled := self.link.throttled) or self._blocked or self._paused or self._publish_waits:
            self._retry_later()
        return (again or bool(self._deferred)) and not throttled

    def _short_of_memory(self) -> bool:
        client = self._client
        pool = self._api.pool
        short = not client.memory.has_room and not self._client.disconnected
        # Only reading on can free what it holds.
        stuck = short and self.link.writable and not (client.pending_bytes or client.has_unsent)
        if stuck and pool.held_bytes < pool.size_bytes_max * OVERDRAFT_POOL_SHARE_MAX:
            return not self._overdraft.acquire(self, self._clock.now())
        self._overdraft.release(self)
        return short

    def _advance(self) -> bool:
        """Work for one time slice. Returns whether work is left."""
        if self.link.throttled:
            return True
        try:
            # Frames come first, so that all acknowledgements of one read lead to one request.
            again = self._state < _State.CLOSING and self._read_frames(self._slice_end)
            held_back = self._holds_back
            self._slice_end += TIME_SLICE_SECONDS
            while self._deferred:
                self._deferred.popleft()()
                if self.out_of_time:
                    break
        finally:
            if self._client.end_run is not None:
                self._client.end_run()
        return again or (held_back and not self._holds_back)

    @property
    def _holds_back(self) -> bool:
        return self._client.pending_bytes >= self._pending_bytes_max or self._state is _State.OPENING

    @property
    def _awaits_transient(self) -> bool:
        return self._client.transient_bytes >= TRANSIENT_BYTES_MAX and not self._client.disconnected

    def _read_frames(self, deadline: float) -> bool:
        if self._short_of_memory():
            self._set_blocked("low on memory")
            return False
        disk_full = self._session is not None and self._session.disk_full and not self._client.disconnected
        over_quota = deadline < self._client.blocked_until
        self._pending_bytes_max = BLOCKED_BYTES if over_quota else PENDING_BYTES_MAX
        queue_full = self._awaits_transient and deadline > self._client.transient_answered_at + BLOCKED_SECONDS
        if queue_full and self._publish_waits:
            self._set_blocked("low on memory: a transient queue is full")
        elif not disk_full:
            self._set_blocked("over the user's quota" if over_quota else "")
        self._publish_waits = False
        began = self._position
        try:
            if self._state is _State.NEW:
                self._read_protocol_header()
            again = self._state in (_State.HANDSHAKE, _State.OPEN) and self._handle_frames(deadline, disk_full)
        finally:
            self._client.memory.release(self._position - began)
        if self._position == len(self._buffer):
            self._buffer = b""
            self._position = 0
        if self._client.disconnected and not again and not self._holds_back:
            self._finish()
        return again

    def _read_protocol_header(self) -> None:
        header = self._buffer[: len(PROTOCOL_HEADER)]
        if header == PROTOCOL_HEADER:
            self._position = len(header)
            self._state = _State.HANDSHAKE
            self._handshake.start()
        elif len(header) == len(PROTOCOL_HEADER):
            self.link.write(PROTOCOL_HEADER)
            other = None if header.startswith(b"AMQP") else other_protocol(header[:4])
            message = other or f"the client sent {header!r}; this port speaks AMQP 0-9-1"
            self._client.count_refusal(None, ReplyCode.FRAME_ERROR.name, message)
            self.link.close(message)
            self._failed = True
            self._finish()

    def _handle_frames(self, deadline: float, disk_full: bool) -> bool:
        """Handle the whole frames in the buffer, until `deadline`. Returns whether to continue soon."""
        client = self._client
        data = self._buffer
        state = self._state
        now = self._clock.now
        pending_max = self._pending_bytes_max
        while (start := self._position + FRAME_HEADER.size) <= len(data) and client.pending_bytes < pending_max:
            kind, number, size = FRAME_HEADER.unpack_from(data, self._position)
            if size > client.frame_max:  # like RabbitMQ, allow for clients that do not count the frame's own bytes
                raise AmqpError(
                    ReplyCode.FRAME_ERROR, f"a frame of {size} bytes is larger than frame_max {client.frame_max}"
                )
            if (end := start + size) >= len(data):
                break
            if data[end] != codec.FRAME_END[0]:
                raise AmqpError(ReplyCode.FRAME_ERROR, f"a frame ends with {data[end]:#04x} instead of 0xce")
            if kind == codec.METHOD and (disk_full or self._awaits_transient) and data.startswith(_PUBLISH, start):
                self._publish_waits = True
                if disk_full:
                    self._set_blocked("low on disk")
                break
            if size == ACK_BYTES and data.startswith(_ACK, start + ACK_FRAME_BYTES) and self._read_acks(number):
                if now() >= deadline:
                    return True
                continue
            self._position = end + 1
            try:
                if codec.METHOD <= kind <= codec.BODY and number in self._channels:
                    self._channels[number].on_frame(kind, data[start:end])
                else:
                    self._on_other_frame(kind, number, data[start:end])
            except AmqpError as error:
                self._fail(error, codec.method_of(kind, data[start:end]))
            if self._state is not state or now() >= deadline:
                return True
        return False

    def _read_acks(self, number: int) -> bool:
        """Take several acks at once. False if the next frame has to be read by itself."""
        if (channel := self._channels.get(number)) is None or not channel.is_idle:
            return False
        tags = codec.single_acks(self._buffer, self._position)
        count = channel.consuming.ack_known(tags) if tags else 0
        self._position += count * ACK_FRAME_BYTES
        return count > 0

    def _on_other_frame(self, kind: int, number: int, payload: bytes) -> None:
        if kind == codec.HEARTBEAT and not number:
            return
        if kind not in (codec.METHOD, codec.HEADER, codec.BODY, codec.HEARTBEAT):
            raise AmqpError(ReplyCode.FRAME_ERROR, f"frame type {kind} is not known")
        if kind != codec.METHOD or (number and self._state is not _State.OPEN):
            raise AmqpError(ReplyCode.UNEXPECTED_FRAME, f"a frame of type {kind} is not expected on channel {number}")
        method, arguments = codec.decode_method(payload)
        if number:
            self._open_channel(number, method)
        elif method is Method.CONNECTION_CLOSE:
            self._finish()
        elif self._state is _State.OPEN and method is Method.CONNECTION_UPDATE_SECRET:
            self._handshake.update_secret(arguments[0])
        elif self._state is _State.OPEN:
            raise AmqpError(ReplyCode.CHANNEL_ERROR, f"{method} is not valid on channel 0 of an open connection")
        elif (session := self._handshake.on_method(method, arguments)) is not None:
            self._client.session = session
            self._session = session
            session.watch_permissions(self._on_permissions_changed)
            self._state = _State.OPENING
            self._deadline = inf
            tasks.run(self._open(session), self.defer)

    def _on_permissions_changed(self) -> None:
        for channel in self._channels.values():
            channel.consuming.delivering.wake()
        self.wake()

    async def _open(self, session: AmqpSession) -> None:
        try:
            await session.open()
        except AmqpError as error:
            self._fail(error, Method.CONNECTION_OPEN)
        if self._state is _State.OPENING:
            self._state = _State.OPEN
            self._client.send(0, Method.CONNECTION_OPEN_OK, b"")
            self._register()
            session.cut_off.watch(lambda error: self.defer(partial(self._send_away, error)))

    def _send_away(self, error: AmqpError) -> None:
        if self._state is _State.OPEN:
            self._fail(error, None)

    def _register(self) -> None:
        context = replace(self._context, principal=self._client.principal)
        listed = self._api.connections.add("amqp", context, self._clock, self._force_close)
        listed.name = self._client.name
        listed.add_details = self._add_details
        listed.consumers = {self._consumers: None}
        self._listed = listed

    def _force_close(self, reason: str) -> None:
        self._fail(AmqpError(ReplyCode.CONNECTION_FORCED, reason), None)

    def _add_details(self, described: ap.Connection) -> None:
        client = self._client
        described.vhost = client.session.vhost
        described.blocked = self._blocked
        described.heartbeat_seconds = client.heartbeat_seconds
        described.channel_max = client.channel_max
        described.frame_max = client.frame_max
        described.properties.update(client.properties)
        for number, channel in self._channels.items():
            details = described.channels.add(number=number)
            channel.consuming.add_details(details)
            channel.publishing.add_details(details)

    def _consumers(self) -> Iterator[DescribedConsumer]:
        for consuming in [channel.consuming for channel in self._channels.values()]:
            yield from consuming.describe()

    def _open_channel(self, number: int, method: Method) -> None:
        if method is Method.CHANNEL_CLOSE_OK:  # both sides have closed it at once
            return
        if method is not Method.CHANNEL_OPEN:
            raise AmqpError(ReplyCode.CHANNEL_ERROR, f"expected 'channel.open' on channel {number}, got {method}")
        if number > self._client.channel_max:
            raise AmqpError(ReplyCode.NOT_ALLOWED, f"channel {number} is above channel_max {self._client.channel_max}")
        self._channels[number] = Channel(self._client, number, self._on_channel_ended)
        self._client.send(number, Method.CHANNEL_OPEN_OK, b"")

    def _set_blocked(self, reason: str) -> None:
        wanted = self._state is _State.OPEN and self._client.capabilities.get("connection.blocked")
        if wanted and reason and not self._blocked:
            self._client.send(0, Method.CONNECTION_BLOCKED, reason)
        elif wanted and self._blocked and not reason:
            self._client.send(0, Method.CONNECTION_UNBLOCKED)
        self._blocked = reason

    def _write(self) -> None:
        if output := self._client.output:
            # Direct deliveries come outside `_work`, and need the same login checks.
            if delivered := self._client.delivered_bytes:
                self._on_work()
                is_large = delivered > LARGE_WRITE_BYTES and self._client.frame_max in map(len, output)
                if is_large and not (self._unsent or self._failed or self._client.disconnected):
                    self._unsent = UnsentOutput(self._client, self._send_piece, self._on_sent)
            if self._unsent is not None and not self._failed:
                self._unsent.write(b"".join(output), has_deliveries=delivered > 0)
            elif not self._failed:
                self.link.write(b"".join(output), codec.split_commands)
                if not (self.link.writable or self._client.disconnected):
                    self._add_unread(delivered)
            output.clear()
            self._quiet_seconds = 0.0
            self._client.delivered_bytes = 0

    def _send_piece(self, data: bytes, delivered_bytes: int) -> None:
        self.link.write(data, codec.split_commands)
        if not self.link.writable:
            self._add_unread(delivered_bytes)

    def _add_unread(self, size_bytes: int) -> None:
        if size_bytes:
            self._unread_bytes += size_bytes
            self._client.session.add_unread(size_bytes)

    def _schedule_tick(self, seconds: float) -> None:
        self._tick_began = self._clock.now()
        self._tick_seconds = seconds
        self._worked = False
        if not self._client.disconnected:
            self._check_later(seconds, self._tick)

    def _on_work(self) -> None:
        if self._tick_seconds > TICK_SECONDS:
            self._count_time(min(self._clock.now() - self._tick_began, self._tick_seconds))
            self._schedule_tick(TICK_SECONDS)
        self._worked = True

    def _count_time(self, seconds: float) -> None:
        self._quiet_seconds += seconds
        # Some clients send nothing while blocked.
        excused = self._paused or self._publish_waits or self._clock.now() < self._client.blocked_until
        self._silent_seconds = 0.0 if excused else self._silent_seconds + seconds

    def _idle_seconds(self) -> float:
        """How long the next tick may wait without missing a heartbeat or a deadline."""
        if self._worked or self._state is not _State.OPEN:
            return 0.0
        if any(channel.consuming.has_deadlines for channel in self._channels.values()):
            return 0.0
        interval = self._client.heartbeat_seconds or inf
        return min(IDLE_TICK_SECONDS, interval / 2 - self._quiet_seconds, 2 * interval - self._silent_seconds)

    def _tick(self) -> None:
        """Check deadlines, heartbeats and the login.

        Silence is counted in ticks, so that a pause of this node is not held against its clients.
        """
        now = self._clock.now()
        interval = self._client.heartbeat_seconds
        self._count_time(self._tick_seconds)
        if now >= self._deadline:
            self.link.close(None if self._failed else "the handshake took too long (handshake_timeout_seconds)")
        elif interval and self._silent_seconds > 2 * interval + TICK_SECONDS:
            self.link.close(f"missed heartbeats: the client agreed to {interval} s, and was silent for twice as long")
        elif self._quiet_seconds >= min(interval / 2 or inf, PROBE_SECONDS if self._publish_waits else inf):
            self._client.output.append(codec.frame(codec.HEARTBEAT, 0, b""))
        try:
            if self._state is _State.OPEN:
                self._client.session.check_login()
        except AmqpError as error:
            self._fail(error, None)
        for channel in list(self._channels.values()):
            channel.tick(now)
        self._write()
        self._schedule_tick(max(TICK_SECONDS, self._idle_seconds()))

    def _fail(self, error: AmqpError, cause: Method | None) -> None:
        """Send connection.close with this error, and begin to close. `cause` is the method that has failed."""
        if not self._failed:
            self._client.count_error(cause, error)
            if error.code is not ReplyCode.CONNECTION_FORCED:
                self.link.warn(f"closing the connection: {error}")
            self._client.output.append(codec.close_frame(0, error, cause))
            self._write()
            self._failed = True
            self._deadline = self._clock.now() + CLOSE_OK_SECONDS
        self._finish()

    def _finish(self) -> None:
        """Stop reading frames, and let the channels finish their work."""
        self._api.connections.remove(self._listed)
        self._listed = None
        if self._state < _State.CLOSING:
            self._state = _State.CLOSING
            self._client.leaving = True
            self._blocked = ""
            self._publish_waits = False
            for channel in list(self._channels.values()):
                channel.finish()
            self.defer(self._close_if_finished)

    def _on_channel_ended(self, channel: Channel) -> None:
        del self._channels[channel.number]
        self._close_if_finished()

    def _close_if_finished(self) -> None:
        if self._state is _State.CLOSING and not self._channels:
            self._state = _State.CLOSED
            tasks.run(self._close(), self.defer)

    async def _close(self) -> None:
        if self._session is not None:
            await self._session.close()
        self._client.memory.close()
        self._overdraft.release(self)
        if not self._failed:
            self._client.output.append(_CLOSE_OK)
            self._write()
            if self._unsent is None:
                self.link.close()
            else:
                self._close_when_sent = True
                self.link.call_later(CLOSE_OK_SECONDS, self.link.close)
        self._is_released = True
        self._let_go_if_ended()

    def _let_go_if_ended(self) -> None:
        """Once both the session and the socket are closed, end the reference cycles that would keep it in memory."""
        if self._is_released and self._client.disconnected:
            self._client.defer = ignore
            self._client.fail = ignore
            self._client.write = ignore
