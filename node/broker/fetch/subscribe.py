"""Subscribe: a stream of committed records under byte credit."""

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.resources.request_memory import UNLIMITED, Reservation
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.fetch.handler import PARTITIONS_MAX, TURN_READS_MAX, check_fetch
from quorumlog.node.broker.fetch.partition_reader import PartitionReader, advance, parsed_bytes, turn_share
from quorumlog.node.broker.fetch.session import position_bytes
from quorumlog.node.broker.fetch.watchers import Watchers, key_of
from quorumlog.node.clock import Clock
from quorumlog.node.replica.replica import Replica
from quorumlog.node.timers import Timer, Timers
from quorumlog.proto import client_pb2
from quorumlog.proto.errors import make_error

PUSH_SIZE_BYTES_MAX: Final = 1 << 20
"""Read at once for one partition, so that many partitions share a stream fairly."""

UNWRITTEN_SIZE_BYTES_MAX: Final = 16 << 20
"""The limit on unsent responses. It bounds the memory for a subscriber that grants credit but does not read."""

NOT_YET_RETRY_SECONDS: Final = 0.1
"""A replica that is behind, or hears no leader, is asked again after this long."""

NOT_YET_SECONDS_MAX: Final = 5.0
"""After this long the subscriber is told, because other replicas may have more. Readers also recheck at this interval,
because a replica that loses its leader does not wake them.
"""

Send = Callable[[client_pb2.FetchResponse], None]
Key = tuple[bytes, str, int]


class _SubscribedPosition:
    """Where one partition of a subscription stands."""

    __slots__ = ("behind_since", "failed", "key", "owner", "size_bytes", "wanted", "watched")

    def __init__(self, owner: LogSubscription, wanted: client_pb2.FetchPartition) -> None:
        self.owner = owner
        self.watched = key_of(wanted)
        """The partition's key in `Watchers`."""
        self.key = _key(wanted)
        """The partition, as the subscriber names it."""
        self.wanted = wanted
        """What to read next. Each read advances it."""
        self.size_bytes = position_bytes(wanted)
        """The memory that it takes."""
        self.failed = False
        """The subscriber was sent an error, and gets nothing more from this partition."""
        self.behind_since: float | None = None
        """Since when reads have failed, as on a lagging replica; None after one has succeeded."""


class LogSubscription:
    """One subscriber. Bytes are sent while credit is positive: one batch may overdraw it, so that a large batch cannot
    stall the stream.

    Partitions take turns. One that fails is reported once and then left alone until the client adds it again.
    """

    def __init__(
        self,
        reader: PartitionReader,
        watchers: Watchers[_SubscribedPosition],
        clock: Clock,
        timers: Timers,
        open_: client_pb2.SubscribeOpen,
        send: Send,
        reservation: Reservation,
    ) -> None:
        self._reader = reader
        self._watchers = watchers
        self._clock = clock
        self._timers = timers
        self._send = send
        self.caller = timers.containment.current
        self._reservation = reservation
        self._any_replica = open_.any_replica
        self._format = open_.format
        self._kafka_batches = open_.kafka_batches
        self._credit_bytes = open_.credit_bytes
        self._unwritten_bytes = 0
        self._unwritten: deque[tuple[int, int]] = deque()
        """Size and reserved bytes of each response. Measuring one again would serialize it."""
        self._positions: dict[Key, _SubscribedPosition] = {}
        self._due: OrderedDict[_SubscribedPosition, None] = OrderedDict()
        """The positions that may have more records, in round-robin order: their last read returned some, or their
        partition has changed since it began.
        """
        self._due_behind: OrderedDict[_SubscribedPosition, None] = OrderedDict()
        """The due positions whose replica was lagging. They are rechecked even without credit."""
        self._reading = False
        self._pushing = False
        self._share = 0.0
        """The used fraction of this event-loop iteration's work limit; see `turn_share`."""
        self._later: dict[float, dict[_SubscribedPosition, None]] = {}
        """Those to read again, by delay."""
        self._wakeups: dict[float, Timer] = {}
        self.closed = False

    def add(self, partitions: Iterable[client_pb2.FetchPartition]) -> client_pb2.Error | None:
        """Add partitions, or move their positions. If it returns an error, nothing has changed."""
        added = list(partitions)
        error = check_fetch(added, self._format)
        new = {key for key in map(_key, added) if key not in self._positions}
        if error is None and len(self._positions) + len(new) > PARTITIONS_MAX:
            error = make_error(client_pb2.INVALID_REQUEST, f"more than {PARTITIONS_MAX} partitions in one subscription")
        if error is not None:
            return error
        for wanted in added:
            copy = client_pb2.FetchPartition()
            copy.CopyFrom(wanted)
            self.remove([wanted])
            position = _SubscribedPosition(self, copy)
            self._positions[_key(wanted)] = position
            self._reservation.hold(position.size_bytes)
            self._due[position] = None
        self.push()
        return None

    def remove(self, partitions: Iterable[client_pb2.FetchPartition]) -> None:
        """Unsubscribe from these partitions."""
        for wanted in partitions:
            position = self._positions.pop(_key(wanted), None)
            if position is not None:
                self._reservation.release(position.size_bytes)
                self._forget(position)

    def requested(self) -> list[client_pb2.FetchPartition]:
        """The partitions that may still get records."""
        return [position.wanted for position in self._positions.values() if not position.failed]

    def grant(self, credit_bytes: int) -> None:
        """Let more bytes be sent."""
        self._credit_bytes += credit_bytes
        self.push()

    def on_written(self, response: client_pb2.FetchResponse) -> None:
        """The oldest answer has been written to the stream."""
        if response.HasField("error"):
            return  # an error of the whole stream is not counted
        waited = self._unwritten_bytes >= UNWRITTEN_SIZE_BYTES_MAX
        size_bytes, held_bytes = self._unwritten.popleft()
        self._unwritten_bytes -= size_bytes
        self._reservation.release(held_bytes)
        if waited:
            self.push()

    def mark_due(self, position: _SubscribedPosition) -> None:
        """Have the next `push` read a position."""
        self._due[position] = None
        if position.behind_since is not None:
            self._due_behind[position] = None

    def _forget(self, position: _SubscribedPosition) -> None:
        self._watchers.discard(position.watched, position)
        for positions in self._due, self._due_behind, *self._later.values():
            positions.pop(position, None)

    def close(self) -> None:
        """Send nothing more."""
        self.closed = True
        for position in self._positions.values():
            self._forget(position)
        self._positions.clear()
        while self._wakeups:
            _, timer = self._wakeups.popitem()
            timer.cancel()

    def push(self) -> None:
        """Read and send as long as reads are answered at once; a read that takes longer goes on from its answer."""
        if self._pushing:
            return
        self._pushing = True
        self._share = 0.0
        while self._may_read and (ready := self._due if self._credit_bytes > 0 else self._due_behind):
            self._read(next(iter(ready)))
        self._pushing = False
        if self._share >= 1:
            self._push_in(0.0)

    @property
    def _may_read(self) -> bool:
        # One read at a time: what it takes of credit and memory is known only when it is answered.
        waits = self._reading or self._share >= 1 or self._unwritten_bytes >= UNWRITTEN_SIZE_BYTES_MAX
        return not (waits or self.closed)

    def _read(self, position: _SubscribedPosition) -> None:
        del self._due[position]
        self._due_behind.pop(position, None)
        self._watchers.add(position.watched, position)
        self._reading = True
        size_bytes_max = max(0, min(self._credit_bytes, PUSH_SIZE_BYTES_MAX))

        def on_read(result: client_pb2.FetchedPartition) -> None:
            self._reading = False
            if self._positions.get(position.key) is position:
                self._on_read(position, result, with_records=size_bytes_max > 0)
            self.push()

        self._reader.read(
            position.wanted,
            size_bytes_max=size_bytes_max,
            any_replica=self._any_replica,
            fetch_format=self._format,
            kafka_batches=self._kafka_batches,
            reservation=self._reservation,
            done=on_read,
        )

    def _on_read(
        self, position: _SubscribedPosition, result: client_pb2.FetchedPartition, *, with_records: bool
    ) -> None:
        if result.error.code == client_pb2.THROTTLED:
            self._push_in(result.error.retry_after_ms / 1000, position)
            return
        if result.HasField("error"):
            self._on_error(position, result)
            return
        position.behind_since = None
        if not advance(position.wanted, result):
            self._share += 1 / TURN_READS_MAX
            if self._any_replica:
                self._push_in(NOT_YET_SECONDS_MAX, position)
            if not with_records:
                self._due[position] = None
            return
        self._credit_bytes -= (size_bytes := result.ByteSize())
        self._share += turn_share(result)
        self._due[position] = None
        self._answer(result, size_bytes)

    def _answer(self, result: client_pb2.FetchedPartition, size_bytes: int) -> None:
        response = client_pb2.FetchResponse()
        response.partitions.add().CopyFrom(result)  # the constructor would serialize and parse it
        self._unwritten_bytes += size_bytes
        self._reservation.hold(held_bytes := size_bytes + parsed_bytes(result))
        self._unwritten.append((size_bytes, held_bytes))
        self._send(response)

    def _on_error(self, position: _SubscribedPosition, result: client_pb2.FetchedPartition) -> None:
        # This replica never regains offsets before its log start, so the subscriber must ask another.
        left_behind = position.wanted.offset < result.error.log_start_offset
        now = self._clock.now()
        position.behind_since = now if position.behind_since is None else position.behind_since
        too_long = now - position.behind_since >= NOT_YET_SECONDS_MAX
        if result.error.code != client_pb2.NOT_YET_AVAILABLE or left_behind or too_long:
            position.failed = True
            self._forget(position)
            self._answer(result, result.ByteSize())
        else:
            self._push_in(NOT_YET_RETRY_SECONDS, position)

    def _push_in(self, seconds: float, position: _SubscribedPosition | None = None) -> None:
        if seconds not in self._later:
            self._later[seconds] = {}
            self._wakeups[seconds] = self._timers.at(self._clock.now() + seconds, partial(self._on_timer, seconds))
        if position is not None:
            self._later[seconds][position] = None

    def _on_timer(self, seconds: float) -> None:
        del self._wakeups[seconds]
        for position in self._later.pop(seconds):
            self.mark_due(position)
        self.push()


class SubscribeHandler(Service):
    """All subscriptions of this node."""

    def __init__(self, context: BrokerContext) -> None:
        self._reader = PartitionReader(context)
        self._clock = context.clock
        self._timers = context.timers
        self._watchers = Watchers[_SubscribedPosition]()
        context.archive.downloads.wake_readers.append(self.on_progress)

    def open(
        self, request: client_pb2.SubscribeRequest, send: Send, reservation: Reservation = UNLIMITED
    ) -> LogSubscription | None:
        """Open a subscription. If the first message is invalid, send an error and return None."""
        if request.WhichOneof("message") != "open":
            error = make_error(client_pb2.INVALID_REQUEST, "the first message of a subscription must be `open`")
            send(client_pb2.FetchResponse(error=error))
            return None
        subscription = LogSubscription(
            self._reader, self._watchers, self._clock, self._timers, request.open, send, reservation
        )
        return subscription if self._took(subscription, subscription.add(request.open.partitions), send) else None

    def on_request(self, subscription: LogSubscription, request: client_pb2.SubscribeRequest, send: Send) -> bool:
        """Handle a later message. If it is invalid, send an error and return False, which ends the stream."""
        match request.WhichOneof("message"):
            case "credit_bytes":
                subscription.grant(request.credit_bytes)
                return True
            case "change":
                subscription.remove(request.change.remove)
                return self._took(subscription, subscription.add(request.change.add), send)
            case _:
                message = "a subscription is opened once; after that it takes `change` and `credit_bytes`"
                return self._took(subscription, make_error(client_pb2.INVALID_REQUEST, message), send)

    def _took(self, subscription: LogSubscription, error: client_pb2.Error | None, send: Send) -> bool:
        if error is None:
            return True
        subscription.close()
        send(client_pb2.FetchResponse(error=error))
        return False

    @override
    def on_progress(self, replicas: Collection[Replica]) -> None:
        """Push the new records of these partitions."""
        woken = self._watchers.take(replicas)
        for position in woken:
            position.owner.mark_due(position)
        for subscription in dict.fromkeys(position.owner for position in woken):
            self._timers.containment.run(subscription.caller, subscription.push)


def _key(wanted: client_pb2.FetchPartition) -> Key:
    return wanted.topic_id, wanted.topic, wanted.partition
