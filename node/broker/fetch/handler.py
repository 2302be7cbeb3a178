"""Fetch: the long poll."""

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.resources.request_memory import UNLIMITED, Reservation
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.fetch.partition_reader import PartitionReader
from quorumlog.node.broker.fetch.results import Results
from quorumlog.node.broker.fetch.session import FetchSessionState, Position, ReadSet
from quorumlog.node.broker.fetch.watchers import Watchers, key_of
from quorumlog.node.replica.replica import Replica
from quorumlog.node.timers import Timer
from quorumlog.proto import client_pb2
from quorumlog.proto.errors import make_error

FETCH_SIZE_BYTES_MAX: Final = 8 << 20
"""Caps `max_bytes`. Only the first batch or row of a response may exceed that limit."""

FETCH_SIZE_BYTES_DEFAULT: Final = 3 << 20
"""gRPC clients accept 4 MiB by default; the rest is left for batch and partition headers."""

FETCH_WAIT_MS_MAX: Final = 60_000
PARTITIONS_MAX: Final = 16384
TURN_READS_MAX: Final = 1024
"""A fetch of more partitions continues in the next event-loop iteration."""

Reply = Callable[[client_pb2.FetchResponse], None]


def check_fetch(partitions: Iterable[client_pb2.FetchPartition], fetch_format: int) -> client_pb2.Error | None:
    """Return the error for an invalid fetch or subscription, or None."""
    if fetch_format not in client_pb2.FetchFormat.values():
        return make_error(
            client_pb2.UNSUPPORTED_VERSION, f"fetch format {fetch_format} is not supported; use 0 (BATCHES) or 1 (ROWS)"
        )
    for count, wanted in enumerate(partitions, 1):
        if wanted.offset < 0:
            return make_error(
                client_pb2.INVALID_REQUEST,
                f"offset {wanted.offset} of partition {wanted.partition} is negative: offsets count from 0",
                hint="ask ListOffsets for the earliest or latest offset",
            )
        if count > PARTITIONS_MAX:
            return make_error(client_pb2.INVALID_REQUEST, f"more than {PARTITIONS_MAX} partitions in one request")
    return None


class FetchHandler(Service):
    """Answers a fetch once it has enough records, or when its wait time ends."""

    def __init__(self, context: BrokerContext) -> None:
        self._reader = PartitionReader(context)
        self._overdue_reader = PartitionReader(context, with_overdue=True)
        self._clock = context.clock
        self._timers = context.timers
        self._watchers = Watchers[Position]()
        """The positions that wait for their partition to grow."""
        self._in_round: dict[_Poll, None] = {}
        """The fetches that are in a round, which reads each of their due partitions once. The others wait."""
        self._rotation = 0
        """Grows with each fetch, and says which of its partitions is read first."""
        context.archive.downloads.wake_readers.append(self.on_progress)

    def open_session(self, reservation: Reservation) -> FetchSessionState:
        """Return an empty session. Its owner clears it at the end."""
        return FetchSessionState(self._watchers, reservation)

    def fetch(
        self,
        request: client_pb2.FetchRequest,
        reply: Reply,
        reservation: Reservation = UNLIMITED,
        session: FetchSessionState | None = None,
        *,
        with_overdue: bool = False,
    ) -> Callable[[], None]:
        """Answer `request` through `reply`, once. Returns a function that cancels it.

        With a session, the request's partitions are added to it, and the response lists only those that were read.
        `with_overdue` is as for `PartitionReader`.
        """
        error = check_fetch(request.partitions, request.format)
        if error is None and session is not None:
            session.add(request.partitions)
            if len(session.positions) > PARTITIONS_MAX:
                error = make_error(client_pb2.INVALID_REQUEST, f"more than {PARTITIONS_MAX} partitions in one session")
        if error is not None:
            reply(client_pb2.FetchResponse(error=error))
            return _nothing
        deadline = self._clock.now() + min(request.max_wait_ms, FETCH_WAIT_MS_MAX) / 1000
        reader = self._overdue_reader if with_overdue else self._reader
        poll = _Poll(reader, request, reply, reservation, session or ReadSet(), deadline)
        if session is None:
            own = [Position(poll.reads, key_of(wanted), wanted) for wanted in request.partitions]
            poll.own_positions = own
            self._rotation += 1  # so that the first partitions do not starve the others
            first = self._rotation % max(len(own), 1)
            poll.reads.due = dict.fromkeys(own[first:] + own[:first])
        elif request.any_replica:  # a replica that loses its leader wakes nobody
            session.due.update(dict.fromkeys(session.positions.values()))
        poll.reads.wake = self._timers.containment.bind(partial(self._begin_round, poll))
        self._begin_round(poll)
        return partial(self._end, poll)

    @override
    def on_progress(self, replicas: Collection[Replica]) -> None:
        """Wake the fetches that wait for these partitions."""
        woken: dict[ReadSet, None] = {}
        for position in self._watchers.take(replicas):
            position.owner.due[position] = None
            woken[position.owner] = None
        for reads in woken:
            if reads.wake is not None:
                reads.wake()

    def _begin_round(self, poll: _Poll) -> None:
        if poll not in self._in_round:
            self._in_round[poll] = None
            poll.unread = list(reversed(poll.reads.due))
            poll.reads.due = {}
            self._read_next(poll)

    def _read_next(self, poll: _Poll) -> None:
        """Read one partition at a time, so that a fetch holds one response at most. A slow read calls this again."""
        if poll.is_in_read_loop:
            return
        poll.is_in_read_loop = True
        request = poll.request
        for _ in range(TURN_READS_MAX):
            if poll.awaits_read or not poll.unread:
                break
            position = poll.unread.pop()
            poll.awaits_read = True
            self._watchers.add(position.key, position)
            poll.reader.read(
                poll.results.next_read(position),
                size_bytes_max=poll.results.room_bytes,
                any_replica=request.any_replica,
                fetch_format=request.format,
                kafka_batches=request.kafka_batches,
                reservation=poll.reservation,
                done=partial(self._collect, poll, position),
            )
        poll.is_in_read_loop = False
        if poll.awaits_read:
            return
        if poll.unread:
            self._timers.at(self._clock.now(), partial(self._read_next, poll))
        else:
            self._end_round(poll)

    def _collect(self, poll: _Poll, position: Position, result: client_pb2.FetchedPartition) -> None:
        assert poll.awaits_read, "one read is answered once"
        poll.awaits_read = False
        if not poll.is_ended and not poll.results.add(position, result):
            poll.unread.append(position)
        self._read_next(poll)

    def _end_round(self, poll: _Poll) -> None:
        """All that was due is read: answer, or wait for more."""
        self._in_round.pop(poll, None)
        if poll.is_ended:
            return
        enough = poll.results.final or poll.results.size_bytes >= max(poll.request.min_bytes, 1)
        if enough or poll.is_wait_over or self._clock.now() >= poll.deadline:
            self._answer(poll)
        elif poll.reads.due:
            self._begin_round(poll)
        elif poll.timer is None:
            poll.timer = self._timers.at(poll.deadline, partial(self._expire, poll))

    def _expire(self, poll: _Poll) -> None:
        poll.is_wait_over = True
        if poll not in self._in_round:
            self._answer(poll)

    def _answer(self, poll: _Poll) -> None:
        response = client_pb2.FetchResponse()
        results = poll.results.by_position
        for position in poll.own_positions or results:
            response.partitions.add().CopyFrom(results[position])  # the constructor would serialize and parse it
        if not poll.own_positions:
            poll.reads.due = dict.fromkeys(poll.results.unfinished()) | poll.reads.due
        self._end(poll)
        poll.reply(response)

    def _end(self, poll: _Poll) -> None:
        if poll.is_ended:
            return
        poll.is_ended = True
        poll.reads.wake = None
        self._in_round.pop(poll, None)  # a read that has raised never finishes
        if poll.timer is not None:
            poll.timer.cancel()
        for position in poll.own_positions:
            self._watchers.discard(position.key, position)
            poll.reads.due.pop(position, None)
        poll.own_positions = []
        poll.unread = []
        poll.results.by_position.clear()


class _Poll:
    """One fetch under way. It reads in rounds, and between them waits for its partitions to grow."""

    def __init__(
        self,
        reader: PartitionReader,
        request: client_pb2.FetchRequest,
        reply: Reply,
        reservation: Reservation,
        reads: ReadSet,
        deadline: float,
    ) -> None:
        self.reader = reader
        self.request = request
        self.reply = reply
        self.reservation = reservation
        self.reads = reads
        """Its partitions, and which of them are due. A session's outlive the fetch."""
        self.deadline = deadline
        self.results = Results(min(request.max_bytes or FETCH_SIZE_BYTES_DEFAULT, FETCH_SIZE_BYTES_MAX), reservation)
        self.own_positions: list[Position] = []
        """Without a session: its positions, in the order of the request."""
        self.unread: list[Position] = []
        """The positions still to read in this round; the last is next."""
        self.timer: Timer | None = None
        """Set once the fetch has to wait. It fires at `deadline`."""
        self.awaits_read = False
        """True from asking for a partition's records until they come. A read from disk answers later."""
        self.is_in_read_loop = False
        """True while `_read_next` runs. A read from the cache answers within it, and must not start a second loop."""
        self.is_wait_over = False
        """True once the timer has fired. A round that is under way still finishes before the answer."""
        self.is_ended = False
        """True once it is answered or cancelled. A read that answers later is dropped."""


def _nothing() -> None:
    """The cancel function of a fetch that was answered at once."""
