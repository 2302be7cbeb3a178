"""One Kafka connection, without IO: framing, dispatch, backpressure, and responses in request order."""

import logging
import struct
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, override

from quorumlog.node.api.activity.connections import ClientConnection, DescribedConsumer, shown
from quorumlog.node.api.context import ITEM_BYTES, RequestContext, RequestRejected, Reservation
from quorumlog.node.api.discovery import contact_of, stale_view
from quorumlog.node.api.quotas import Ticket, admit_connection, limiter_of
from quorumlog.node.api.records import produce_limits
from quorumlog.node.api.refusals import CONNECT, ROUTINE_ERRORS, Refusal
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.listeners.kafka.call import Api, Call, ClientState, KafkaNodeState, SaslState
from quorumlog.node.listeners.kafka.codec import INT32, FrameReader, ProtocolError, decoder, encoder
from quorumlog.node.listeners.kafka.errors import Code, text_of
from quorumlog.node.listeners.kafka.fetch.sessions import KafkaFetchSessions
from quorumlog.node.listeners.kafka.registry import API_VERSIONS, APIS, supported_versions
from quorumlog.node.listeners.kafka.sasl import AUTHENTICATE, HANDSHAKE
from quorumlog.node.listeners.kafka.share.sessions import ShareSessions
from quorumlog.node.listeners.kafka.throttling import enqueue, throttle_time_ms
from quorumlog.node.net.connection import BaseConnection, ListenerContext
from quorumlog.node.net.link import Link, StreamHandler, other_protocol
from quorumlog.node.net.throttle import LARGE_COMMIT_BYTES
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto.errors import kind_of

log = logging.getLogger(__name__)

IN_FLIGHT_MAX: Final = 256
IN_FLIGHT_BYTES_MAX: Final = 8 << 20
READ_AHEAD_BYTES: Final = 16 << 10
"""The size of the requests that may wait to be started. Reading on behind a long poll is how a closed connection is
noticed.
"""
BASE_BYTES: Final = 4 << 10
"""Reserved for a connection, and for each request."""
REDIRECT_SECONDS: Final = 1.0
"""How long a stopping node keeps even an idle connection, so that a slow producer's next write gets NOT_LEADER.

If its only connection closes instead, librdkafka redials this node until its once-a-second topic scan.
"""
DRAINED_SECONDS: Final = 0.3
"""Longer than either of a client's first two retry backoffs, which are 0.1 and 0.2 s by default."""
_REQUEST_HEADER: Final = struct.Struct(">hhih")
_TOKEN_HEADER: Final = _REQUEST_HEADER.pack(AUTHENTICATE.key, 0, 0, 0)
"""Turns a bare SASL token into a request."""
_BEFORE_LOGIN: Final = (API_VERSIONS.key, HANDSHAKE.key, AUTHENTICATE.key)
_OF_MEMBERS: Final = frozenset(
    ("SyncGroup", "Heartbeat", "ConsumerGroupHeartbeat", "ShareGroupHeartbeat", "LeaveGroup")
)
_COMMITS: Final = ("OffsetCommit", "TxnOffsetCommit")
_FOR_LEADERS: Final = _OF_MEMBERS | {"Produce", "Fetch", "ShareFetch", "ShareAcknowledge", "JoinGroup"}
"""A client that sends these to the wrong node gets an error, and looks for the right one."""
OVERDUE_SECONDS: Final = 10.0
"""The age at which a cut-off node gives up a connection. Closing more often would raise librdkafka's backoff."""


def kafka_connections(shared: ListenerContext) -> Callable[[Link], StreamHandler]:
    """Return the factory for a node's Kafka connections."""
    api = shared.api
    node = KafkaNodeState(
        api, shared.config, shared.clock, produce_limits(shared.config), KafkaFetchSessions(api), ShareSessions(api)
    )
    return partial(KafkaConnection, shared, node)


class KafkaConnection(BaseConnection):
    """The `StreamHandler` for Kafka clients."""

    def __init__(self, shared: ListenerContext, node: KafkaNodeState, link: Link) -> None:
        super().__init__(shared, link)
        self._node = node
        self._sasl = SaslState(link.principal)
        self._client = ClientState(self._sasl)
        self._request_bytes_max = budgets_of(node.config).request_bytes
        self._buffered = Reservation(node.api.pool, link.account, BASE_BYTES)
        self._client_id = ""
        self._partial = bytearray()
        self._frames: deque[bytes] = deque()
        self._frames_bytes = 0
        self._ticket: Ticket | None = None
        """The first frame's ticket, while it waits for the user's quota."""
        self._calls: deque[Call] = deque()
        self._in_flight_bytes = 0
        self._disconnected = False
        self._counted = False
        self._open_until = 0.0
        self._overdue_at = self._clock.now() + OVERDUE_SECONDS
        self._uses_leader = False
        self._listed: ClientConnection | None = None
        self._member: ap.Consumer | None = None

    @property
    def busy(self) -> bool:
        """See StreamHandler."""
        return bool(self._calls or self._ticket)

    def on_data(self, data: bytes) -> None:
        """See StreamHandler."""
        self._buffered.hold(len(data))
        self._partial += data
        self._run()

    def on_writable(self) -> None:
        """See StreamHandler."""
        self.wake()

    def on_stopping(self) -> None:
        """The Kafka protocol cannot announce a shutdown."""
        self._open_until = self._clock.now() + REDIRECT_SECONDS

    def is_drained(self, silent_seconds: float) -> bool:
        """Wait until the client has moved to the new leaders.

        A client that gets NOT_LEADER often asks the same node for metadata. If that request is cut off, librdkafka
        keeps reconnecting to retry it. Its backoff grows to 10 s, and stalls its writes when this node leads again.
        """
        return not self.busy and silent_seconds >= DRAINED_SECONDS and self._clock.now() >= self._open_until

    def on_closed(self) -> None:
        """Pipelined requests that were read in full still run: a producer with acks=0 does not wait for them."""
        if self._partial:
            self.link.close(f"the client left in the middle of a request, after {len(self._partial)} bytes of it")
        self._node.api.connections.remove(self._listed)
        if self._listed is not None:
            contact_of(self._node.api).watchers.pop(self._on_cut_off, None)
            self._listed = None
        self._disconnected = True
        self._client.has_closed = True
        self.wake()

    def _on_cut_off(self) -> None:
        """Many clients send all admin requests and lookups to one broker, for as long as that connection lasts."""
        self._client.overdue = self._clock.now() >= self._overdue_at
        if self._client.overdue and not self._uses_leader:
            self.link.close(text_of(stale_view(self._node.api).error))

    @override
    def _work(self) -> bool:
        try:
            self._split_frames()
            return self._advance()
        except ProtocolError as error:
            if not (self._sasl.failure or self._sasl.token_refused):  # those are counted already
                self._count_refusal(error.reason, str(error))
            self._abort(str(error))
        except RequestRejected as rejected:
            if rejected.error.code not in ROUTINE_ERRORS:
                self._count_refusal(kind_of(rejected.error.code).name, rejected.error.message)
            self._abort(text_of(rejected.error))
        except Exception:
            log.exception("internal error while handling a Kafka request")
            self._node.api.count_bug()
            self._abort("internal error")
        return False

    def _count_refusal(self, reason: str, message: str) -> None:
        """For an error that closes the connection, and so is in no response."""
        api = self._calls[-1].definition.name if self._calls else CONNECT
        link = self.link
        caller = RequestContext(link.listener, self._sasl.principal, self._buffered, link.host)
        self._node.api.refusals.add(Refusal("kafka", api, reason), caller, self._client_id, message, self._clock)

    def _split_frames(self) -> None:
        buffer = self._partial
        while len(buffer) >= INT32.size:
            (size,) = INT32.unpack_from(buffer)
            is_token = self._sasl.raw and self._sasl.next_step is not None
            if not (0 if is_token else _REQUEST_HEADER.size) <= size <= self._request_bytes_max:
                raise ProtocolError(
                    other_protocol(bytes(buffer[:4]))
                    or f"a request claims {size} bytes; allowed are {_REQUEST_HEADER.size} to "
                    f"{self._request_bytes_max} (request_bytes_max)"
                )
            end = INT32.size + size
            if len(buffer) < end:
                return
            if is_token:
                self._frames.append(_TOKEN_HEADER + buffer[:end])
                self._buffered.hold(len(_TOKEN_HEADER) + INT32.size)
            else:
                self._frames.append(bytes(memoryview(buffer)[INT32.size : end]))
            self._client.requests_read += 1
            if self._client.share_member and _leaves_share_group(self._frames[-1], self._node.config.request_items_max):
                self._client.share_leave_number = self._client.requests_read
            self._frames_bytes += len(self._frames[-1])
            del buffer[:end]

    def _advance(self) -> bool:
        """Work for one time slice. Returns whether work is left."""
        if self.link.account.hung_up:
            raise ProtocolError("the node is short of memory (memory_bytes)", "THROTTLED")
        while (worked := self._step()) and not self.out_of_time:
            pass
        if self._disconnected and not self._frames and not self._calls:
            self._buffered.close()
            self._node.fetch_sessions.close(self)
            self._node.share_sessions.close_opened_by(self)
            self._overdraft.release(self)
            return False
        starved = self._starved()
        self.link.set_reading(not starved and self._frames_bytes < READ_AHEAD_BYTES)
        if starved or (self._frames and not self._calls):
            self._retry_later()
        return worked

    def _starved(self) -> bool:
        return self.link.throttled or not (self._buffered.has_room or self._may_overdraw())

    def _may_overdraw(self) -> bool:
        if self._calls or not self.link.writable or not (self._frames or self._partial):
            return False
        return self._overdraft.acquire(self, self._clock.now())

    def _step(self) -> bool:
        first = self._calls[0] if self._calls else None
        if first is not None and first.done:
            self._send_responses()
        elif self._deferred:
            self._deferred.popleft()()
        elif first is not None and self._disconnected and not first.definition.pipelined:
            _cancel(first)
        elif self._frames and self._may_start(self._frames[0]) and self._within_quota(self._frames[0]):
            self._start(self._frames.popleft())
        else:
            return False
        return True

    def _may_start(self, frame: bytes) -> bool:
        api = _api_of(frame)
        if api.name in _COMMITS and len(frame) >= LARGE_COMMIT_BYTES and self.link.costly_work_waits:
            return False
        if self._calls:
            last = self._calls[-1]
            full = len(self._calls) >= IN_FLIGHT_MAX or self._in_flight_bytes >= IN_FLIGHT_BYTES_MAX
            if full or not api.pipelined or last.definition is not api or last.blocks_pipeline:
                return False
        # Without a socket there is nothing for the memory watch to close, so these requests must drain.
        return self._disconnected or (self.link.writable and not self._starved())

    def _within_quota(self, frame: bytes) -> bool:
        if self._ticket is None:
            if (limiter := limiter_of(self._node.api, self._sasl.principal)) is not None:
                self._ticket = enqueue(limiter, _api_of(frame), len(frame))
        elif not self._ticket.seconds_left():
            self._ticket = None
        elif self._disconnected and not self._buffered.has_room:
            raise ProtocolError(
                "no memory for the requests of a client that is over its quota and has left", "THROTTLED"
            )
        return self._ticket is None

    def _start(self, frame: bytes) -> None:
        node = self._node
        link = self.link
        api = _api_of(frame)
        self._frames_bytes -= len(frame)
        self._buffered.release(INT32.size + len(frame))
        reader = FrameReader(frame, node.config.request_items_max)
        _, version, correlation_id, client_id_size = reader.unpack(_REQUEST_HEADER)
        client_id = reader.text(max(client_id_size, 0))
        self._client_id = shown(client_id)
        reservation = Reservation(node.api.pool, link.account, BASE_BYTES)
        context = RequestContext(
            link.listener, self._sasl.principal, reservation, link.host, self._sasl.login, self._sasl.token
        )
        number = self._client.requests_read - len(self._frames)
        now = self._clock.now()
        call = Call(
            node, self._client, self, context, api, version, correlation_id, client_id, {}, number, len(frame), now
        )
        self._calls.append(call)
        self._in_flight_bytes += len(frame)
        if self._sasl.next_step is not None and api is not AUTHENTICATE:
            raise ProtocolError(f"{api.name} arrived in the middle of a SASL exchange")
        operation = "log_in" if api.key in _BEFORE_LOGIN else "kafka_request"
        node.api.admit_with_metadata(context, operation)
        if not self._counted and api.key not in _BEFORE_LOGIN:
            if (too_many := admit_connection(node.api, context)) is not None:
                raise RequestRejected(too_many)
            self._counted = True
            if not self._disconnected:
                self._listed = node.api.connections.add("kafka", context, self._clock, lambda _: link.close())
                self._listed.name = shown(client_id)
                self._listed.consumers = {self._members: None}
                contact_of(node.api).watchers[self._on_cut_off] = None
        self._uses_leader |= api.name in _FOR_LEADERS
        lowest, highest = api.versions
        if not lowest <= version <= highest:
            if api is not API_VERSIONS:
                message = f"{api.name} version {version} is not supported, only {lowest} to {highest}"
                raise ProtocolError(message, "UNSUPPORTED_VERSION")
            call.version = 0  # KIP-511: the client picks a version from this and asks again
            call.reply({"error_code": Code.UNSUPPORTED_VERSION, "api_keys": supported_versions()})
            return
        with node.api.working(context):
            if flexible := api.is_flexible(version):
                reader.skip_tags()
            call.request = decoder(api.request, version, flexible)(reader)
        reservation.request_bytes = 2 * len(frame) + reader.items * ITEM_BYTES
        reservation.hold(reservation.request_bytes)
        api.handle(call)

    def _note_member(self, call: Call) -> None:
        request = call.request
        if call.definition.name == "LeaveGroup" or request.get("member_epoch", 0) < 0:
            self._member = None
        else:
            self._member = ap.Consumer(group=shown(request["group_id"]), tag=shown(request["member_id"]))

    def _members(self) -> Iterator[DescribedConsumer]:
        if self._member is not None:
            yield self._member, ()

    def _send_responses(self) -> None:
        self._overdraft.release(self)
        out: list[bytes] = []
        while self._calls and self._calls[0].done:
            call = self._calls.popleft()
            self._in_flight_bytes -= call.size_bytes
            call.context.reservation.close()
            if call.response is not None and call.definition is not API_VERSIONS:  # its error negotiates a version
                call.count_refusals(call.response)
            if call.response is not None and not self._disconnected:
                limiter = limiter_of(self._node.api, call.context.principal)
                # SASL responses are never throttled, and have no such field.
                if limiter is not None and (pause_ms := throttle_time_ms(limiter, call.definition)):
                    call.response = call.response | {"throttle_time_ms": pause_ms}
                if call.definition.name in _OF_MEMBERS and not call.response.get("error_code"):
                    self._note_member(call)
                out += _encode(call)
            call.response = None  # a timer may keep the call alive
            if (observer := self._node.api.observer) is not None:
                observer.on_call(f"kafka/{call.definition.name}", "OK", call.began)
        if out:
            self.link.write(b"".join(out))
        if self._sasl.failure:
            raise ProtocolError(self._sasl.failure)

    def _abort(self, reason: str) -> None:
        self._disconnected = True
        self._partial.clear()
        self._frames.clear()
        self._deferred.clear()
        self._buffered.close()
        self._node.fetch_sessions.close(self)
        self._node.share_sessions.close_opened_by(self)
        self._overdraft.release(self)
        self.link.close(reason)
        while self._calls:
            call = self._calls.popleft()
            call.context.reservation.close()
            _cancel(call)


def _api_of(frame: bytes) -> Api:
    key = int.from_bytes(frame[:2], signed=True)
    if key not in APIS:
        raise ProtocolError(f"Kafka API key {key} is not supported: see docs/kafka/kafka.md", "UNSUPPORTED_VERSION")
    return APIS[key]


def _leaves_share_group(frame: bytes, items_max: int) -> bool:
    reader = FrameReader(frame, items_max)
    key, version, _, client_id_size = reader.unpack(_REQUEST_HEADER)
    api = APIS.get(key)
    if api is None or api.name != "ShareGroupHeartbeat" or not api.versions[0] <= version <= api.versions[1]:
        return False
    reader.text(max(client_id_size, 0))
    reader.skip_tags()
    return bool(decoder(api.request, version, True)(reader)["member_epoch"] < 0)


def _cancel(call: Call) -> None:
    on_cancel = None if call.done else call.on_cancel
    call.reply(None)
    if on_cancel is not None:
        on_cancel()


def _encode(call: Call) -> list[bytes]:
    api = call.definition
    flexible = api.is_flexible(call.version)
    # The header of an ApiVersions response never has tags: the client does not know our versions yet.
    out = [b"", INT32.pack(call.correlation_id), b"\0" if flexible and api is not API_VERSIONS else b""]
    if api is AUTHENTICATE and call.client.sasl.raw and call.response is not None:
        out[1:] = [call.response["auth_bytes"]]
    else:
        encoder(api.response, call.version, flexible)(out, call.response)
    out[0] = INT32.pack(sum(map(len, out)))
    return out
