"""The publishes of a channel: checks, returns, confirms, and their part of a transaction.

Consecutive publishes to the same place form a run, which shares one route and one permit. A run ends with the
connection's time slice, because bindings and permissions can change only between slices.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumlog.node.amqp.errors import AmqpError, ReplyCode, from_error, from_rejection
from quorumlog.node.amqp.message import AmqpMessage
from quorumlog.node.amqp.routing import REPLY_TO, RouteTarget
from quorumlog.node.api.amqp import FAN_OUT_BYTES_MAX, Permit, require
from quorumlog.node.listeners.amqp.client import TRANSIENT_BYTES_MAX, AmqpClientState
from quorumlog.node.listeners.amqp.codec import Method, add_content
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.tasks import Callback, Task
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import DENIALS, kind_of

MESSAGE_OVERHEAD_BYTES: Final = 1024
COMMIT_STEP_BYTES: Final = 1 << 20
"""A transaction is stored in steps of this size."""
RUN_BYTES: Final = 128 << 10
"""About the most that a run gathers: a fraction of one batch of the internal producer, both in bytes and in records."""
NO_ROUTE: Final = 312
_REPLY_TO: Final = REPLY_TO.encode()


@dataclass(slots=True)
class _PublishRun:
    first: AmqpMessage
    keys: list[bytes]
    received_at: float
    targets: list[RouteTarget]
    permit: Permit
    gathers: bool
    """Whether the messages after the first are stored together. That needs a single, replicated target."""
    size_bytes: int = 0
    records: list[pb.Record] = field(default_factory=list)
    tags_and_sizes: list[tuple[int, int]] = field(default_factory=list)

    def admits(self, message: AmqpMessage, keys: list[bytes], received_at: float) -> bool:
        first = self.first
        if keys != self.keys or message.exchange != first.exchange or received_at != self.received_at:
            return False
        if self.gathers and self.size_bytes + len(message.body) > RUN_BYTES:
            return False
        return not first.routed_by_properties or message.encoded == first.encoded


class Publishing:
    """`reply_address` gives the address of the channel's direct reply-to consumer, if it has one."""

    def __init__(
        self,
        client: AmqpClientState,
        channel: int,
        reply_address: Callable[[], str],
        close: Callable[[AmqpError], None],
    ) -> None:
        self.transaction: deque[tuple[AmqpMessage, list[RouteTarget], bool, Permit]] | None = None
        self.confirming = False
        self._client = client
        self._channel = channel
        self._reply_address = reply_address
        self._close = close
        self._refused = False
        self._run: _PublishRun | None = None
        self._last_tag = 0
        self._answered_up_to = 0
        self._in_flight = 0
        self._transient_in_flight = 0
        self._answered: set[int] = set()
        """Tags above `_answered_up_to`."""
        self._results: list[tuple[int, int, pb.Error | None]] = []
        self._commit_error: pb.Error | None = None
        self._on_flushed: Callable[[None], None] | None = None

    def add_details(self, channel: ap.Channel) -> None:
        """Fill in its part of the channel's description."""
        channel.confirming = self.confirming
        channel.transactional = self.transaction is not None
        channel.unconfirmed = max(0, self._last_tag - self._answered_up_to - len(self._answered)) * self.confirming

    def publish(self, message: AmqpMessage, mandatory: bool, received_at: float) -> Task | None:
        """Handle basic.publish. Returns a task if the channel must wait for it."""
        keys = message.routing_keys()
        if message.properties:
            self._check_properties(message, keys)
        if (run := self._run) is None or not run.admits(message, keys, received_at):
            if (targets := self._client.session.route(message, keys, received_at)) is None:
                return self._publish_after_sync(message, keys, mandatory, received_at)
            run = self._begin_run(message, keys, received_at, targets)
        elif run.gathers:
            self._gather(run, message)
            return None
        return self.flush() if self._accept(message, run, mandatory) else None

    async def _publish_after_sync(self, message: AmqpMessage, keys: list[bytes], mandatory: bool, since: float) -> None:
        self._client.add_pending(size_bytes := len(message.body))
        try:
            while (targets := self._client.session.route(message, keys, since)) is None:
                await self._client.session.sync(since)
        finally:
            self._client.add_pending(-size_bytes)
        if self._accept(message, self._begin_run(message, keys, since, targets), mandatory):
            await self.flush()

    def _check_properties(self, message: AmqpMessage, keys: list[bytes]) -> None:
        message.accept_from(self._client.session.sender_of(message), keys)
        if message.properties.get("reply-to") == _REPLY_TO:
            if not (address := self._reply_address()):
                raise _refused(f"fast reply consumer does not exist: consume from {REPLY_TO} on this channel first")
            message.set_property("reply-to", address.encode())

    def _begin_run(
        self, first: AmqpMessage, keys: list[bytes], received_at: float, targets: list[RouteTarget]
    ) -> _PublishRun:
        client = self._client
        if client.end_run is not None:
            client.end_run()
        permit = client.session.publish_permit(first, keys, targets)
        gathers = self.transaction is None and len(targets) == 1 and not targets[0].node_id
        self._run = _PublishRun(first, keys, received_at, targets, permit, gathers)
        client.end_run = self._end_run
        return self._run

    def _gather(self, run: _PublishRun, message: AmqpMessage) -> None:
        size_bytes = _size_of(message)
        self._last_tag += self.confirming
        run.records.append(message.to_record())
        run.tags_and_sizes.append((self._last_tag, size_bytes))
        run.size_bytes += size_bytes
        self._client.add_pending(size_bytes)

    def _end_run(self) -> None:
        if (run := self._run) is None:
            return
        self._run = None
        self._client.end_run = None
        if run.records:
            done = partial(self._on_run_stored, run.tags_and_sizes)
            self._client.session.publish_run(run.targets[0], run.records, self._channel, run.permit, done)
            self._in_flight += len(run.records)

    def _on_run_stored(self, tags_and_sizes: list[tuple[int, int]], some: slice, error: pb.Error | None) -> None:
        if not self._results:
            self._client.defer(self._report)
        self._results += [(tag, size_bytes, error) for tag, size_bytes in tags_and_sizes[some]]

    def _accept(self, message: AmqpMessage, run: _PublishRun, mandatory: bool) -> bool:
        """Returns whether the next message must wait: it could overtake this one, or too many are unanswered."""
        targets = run.targets
        permit = run.permit
        if not (targets or mandatory) and self._refuse_if_stopped(message, run.keys):
            return False
        if self.transaction is None:
            over_limit = self._client.transient_bytes >= TRANSIENT_BYTES_MAX  # it was read while the channel waited
            self._store(message, targets, mandatory, permit)
            return len(targets) > 1 and (over_limit or _size_of(message) * len(targets) > FAN_OUT_BYTES_MAX)
        self.transaction.append((message, targets, mandatory, permit))
        self._client.keep(_size_of(message) + 8 * len(targets))
        return False

    def _refuse_if_stopped(self, message: AmqpMessage, keys: list[bytes]) -> bool:
        """Never confirm or commit a message that is unroutable only because a user was deleted."""
        is_answered = self.confirming or self.transaction is not None
        if not is_answered or (error := self._client.session.stopped_route(message, keys)) is None:
            return False
        if self.transaction is not None:
            raise from_error(error, ReplyCode.PRECONDITION_FAILED)
        self._last_tag += 1
        self._in_flight += 1
        self._on_stored(self._last_tag, 0, error)
        return True

    def _store(self, message: AmqpMessage, targets: list[RouteTarget], mandatory: bool, permit: Permit) -> None:
        client = self._client
        size_bytes = min(_size_of(message) * len(targets), FAN_OUT_BYTES_MAX)
        self._last_tag += self.confirming
        if nodes := [target.node_id for target in targets if target.node_id]:
            copies = len(targets) - len(nodes) + len(set(nodes))  # the transient queues of a node share one
            held_bytes = min(size_bytes, _size_of(message) * copies)
            done = partial(self._on_transient_stored, self._last_tag, size_bytes, held_bytes)
            client.session.publish(targets, message.to_record(), self._channel, permit, done)
            client.add_transient(size_bytes, held_bytes)
            self._transient_in_flight += 1
        elif targets:
            done = partial(self._on_stored, self._last_tag, size_bytes)
            client.session.publish(targets, message.to_record(), self._channel, permit, done)
            client.add_pending(size_bytes)
        else:
            if mandatory:
                route = message.exchange, message.routing_key
                client.count_refusal(Method.BASIC_PUBLISH, "NO_ROUTE", "no queue is bound for a mandatory message")
                client.send(self._channel, Method.BASIC_RETURN, NO_ROUTE, b"NO_ROUTE", *route)
                add_content(client.output, self._channel, message, client.frame_max)
            else:
                client.session.drops[Drop.UNROUTABLE] += 1
            self._on_stored(self._last_tag, 0, None)
        self._in_flight += 1

    def _on_transient_stored(self, tag: int, size_bytes: int, held_bytes: int, error: pb.Error | None) -> None:
        self._transient_in_flight -= 1
        self._client.add_transient(-size_bytes, -held_bytes)
        self._on_stored(tag, 0, error)

    def _on_stored(self, tag: int, size_bytes: int, error: pb.Error | None) -> None:
        if not self._results:
            self._client.defer(self._report)
        self._results.append((tag, size_bytes, error))

    def _report(self) -> None:
        results, self._results = self._results, []
        self._in_flight -= len(results)
        self._client.add_pending(-sum([size_bytes for _, size_bytes, _ in results]))
        for tag, _, error in results:
            if error is not None:
                self._on_failed(tag, error)
        if self.confirming:
            self._answered.update([tag for tag, _, _ in results if tag])
            self._confirm([tag for tag, _, error in results if tag and error is None])
        self.check_flushed()

    @property
    def _is_flushed(self) -> bool:
        """A client that is gone does not wait for full transient queues: they may be its own."""
        return self._in_flight == (self._transient_in_flight if self._client.disconnected else 0)

    def check_flushed(self) -> None:
        """End `flush` if nothing is left to wait for."""
        if self._on_flushed is not None and self._is_flushed:
            self._on_flushed(None)
            self._on_flushed = None

    def _on_failed(self, tag: int, error: pb.Error) -> None:
        if tag or (error.code == pb.QUEUE_FULL and self.transaction is None):  # the others are counted with their close
            self._client.count_refusal(Method.BASIC_PUBLISH, kind_of(error.code).name, error.message)
        if tag:
            self._client.send(self._channel, Method.BASIC_NACK, tag, False, False)
            if error.code != pb.QUEUE_FULL:
                self._client.link.warn(f"a publish was nacked: {error.message}")
            if error.code in DENIALS:
                self._refuse(from_rejection(error))
        elif self.transaction is not None:
            self._commit_error = error
        elif error.code in DENIALS:
            self._refuse(from_rejection(error))
        elif error.code in (pb.LIMIT_EXCEEDED, pb.KEY_OUT_OF_ORDER):  # the connection's other channels must go on
            self._refuse(from_error(error, ReplyCode.PRECONDITION_FAILED))
        elif error.code != pb.QUEUE_FULL:  # without confirms there is no other way to tell
            self._client.fail(from_error(error), Method.BASIC_PUBLISH)

    def _refuse(self, error: AmqpError) -> None:
        if not self._refused:
            self._refused = True
            self._close(error)

    def _confirm(self, tags: list[int]) -> None:
        """One basic.ack covers the tags before the first one that is still in flight."""
        while self._answered_up_to + 1 in self._answered:
            self._answered_up_to += 1
            self._answered.remove(self._answered_up_to)
        if covered := [tag for tag in tags if tag <= self._answered_up_to]:
            self._client.send(self._channel, Method.BASIC_ACK, max(covered), len(covered) > 1)
        for tag in tags:
            if tag > self._answered_up_to:
                self._client.send(self._channel, Method.BASIC_ACK, tag, False)

    async def flush(self) -> None:
        """Wait until every publish so far is stored or has failed."""
        self._end_run()
        if not self._is_flushed:
            await Callback(self._set_flush_waiter)

    def _set_flush_waiter(self, done: Callable[[None], None]) -> None:
        self._on_flushed = done

    async def commit(self) -> None:
        """Store the transaction's messages. Raises AmqpError."""
        for *_, permit in self.transaction or ():
            require(permit)
        while self.transaction and self._commit_error is None:
            if self._client.end_run is not None:
                self._client.end_run()
            step_bytes = 0
            while self.transaction and step_bytes < COMMIT_STEP_BYTES:
                message, targets, mandatory, permit = self.transaction.popleft()
                self._client.keep(-_size_of(message) - 8 * len(targets))
                step_bytes += _size_of(message) * max(1, len(targets))
                self._store(message, targets, mandatory, permit)
            await self.flush()
        if self._commit_error is not None:
            raise _refused(f"partial tx completion: {self._commit_error.message}")
        if self._in_flight:
            raise _refused("partial tx completion: the client has disconnected")

    def rollback(self) -> None:
        """Drop the transaction's messages."""
        while self.transaction:
            message, targets, *_ = self.transaction.pop()
            self._client.keep(-_size_of(message) - 8 * len(targets))


def _size_of(message: AmqpMessage) -> int:
    return len(message.body) + 2 * len(message.encoded) + MESSAGE_OVERHEAD_BYTES


def _refused(message: str) -> AmqpError:
    return AmqpError(ReplyCode.PRECONDITION_FAILED, message)
