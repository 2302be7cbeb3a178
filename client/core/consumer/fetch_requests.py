"""A consumer's options for fetching, and the requests that it sends to nodes."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from quorumlog.core.consumer.chunk import Chunk
from quorumlog.core.consumer.cursor import Cursor, Start
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset

Reset = Literal["earliest", "latest", "raise"]
OnDiverged = Literal["raise", "reset"]

# Time allowed for a response on top of `max_wait`. It is multiplied for a node that is known to be slow.
ANSWER_SECONDS = 2.5


@dataclass(frozen=True, slots=True)
class FetchSettings:
    """Options of a consumer that concern fetching, in bytes and seconds; see `aio.Client.consumer` for what they
    mean."""

    start: Start = "earliest"
    stop: Literal["earliest", "latest"] | None = None
    stop_offset: int | None = None
    before_ms: int | None = None
    """Leaves out the records from this time on, and those before a `start` that is a time. Timestamps are in no order,
    so it is no place to stop at, and goes with `stop` or `stop_offset`.
    """
    reset: Reset = "raise"
    on_diverged: OnDiverged = "raise"
    prefetch_bytes: int = 32 << 20
    partition_bytes: int = 1 << 20
    max_wait: float = 0.5
    any_replica: bool = False
    new_chunk: Callable[[Cursor], Chunk] = Chunk
    reader: str = ""
    """See `ReceivedId.reader`."""
    read_uncommitted: bool = False
    stop_offsets: dict[int, int] | None = None
    """Stop offsets by partition, if the caller reads a single topic and has already looked them up."""
    merges_batches: bool = True
    """Whether a node may merge small batches, which loses their append times."""
    has_archive: bool = False
    """Whether offsets below a log's start are left to `ArchiveReads`, instead of the nodes."""


@dataclass(slots=True, eq=False)
class NodeRequest:
    """A request to one node, about some of the consumer's partitions."""

    address: str
    generations: dict[Cursor, int]
    """The cursor of each of those partitions, with the generation that it had when the request was created."""

    def cursors(self) -> list[Cursor]:
        """Return the cursors that have not been moved or removed since. The response counts only for these."""
        return [cursor for cursor, generation in self.generations.items() if cursor.generation == generation]


@dataclass(slots=True, eq=False)
class Fetch(NodeRequest):
    """One fetch request to one node."""

    max_bytes: int
    asked_at: float
    slowness: int
    """Divides the requested size and multiplies the time allowed, for a node on a slow link."""

    def request(self, settings: FetchSettings, only: list[Cursor] | None = None) -> pb.FetchRequest:
        """Build the request for the cursors in `only`, or by default for all of `cursors()`."""
        partitions = [
            pb.FetchPartition(
                topic_id=cursor.topic_id,
                topic=cursor.tp.topic,
                partition=cursor.tp.partition,
                offset=cursor.fetch_offset,
                last_leader_epoch=cursor.fetch_epoch,
                max_bytes=max(1, cursor.fetch_bytes // self.slowness),
                read_uncommitted=settings.read_uncommitted,
                local_only=settings.has_archive,
                skips_lost=settings.reset == "earliest",
            )
            for cursor in (self.cursors() if only is None else only)
        ]
        in_doubt = any(cursor.in_doubt for cursor in self.generations)
        return pb.FetchRequest(
            partitions=partitions,
            max_bytes=self.max_bytes,
            max_wait_ms=0 if in_doubt else round(settings.max_wait * 1000),
            min_bytes=1,
            any_replica=settings.any_replica,
            kafka_batches=True,
        )

    def timeout(self, settings: FetchSettings) -> float:
        """Return the seconds within which the whole answer has to come."""
        return settings.max_wait + ANSWER_SECONDS * self.slowness


@dataclass(slots=True, eq=False)
class Lookup(NodeRequest):
    """A lookup of partitions' start and stop offsets on one node.

    Send `stops` before `starts`, so that records appended in between lie beyond the stop. A request without partitions
    can be skipped.
    """

    stops: pb.ListOffsetsRequest
    starts: pb.ListOffsetsRequest


def list_offsets_partition(topic_id: bytes, topic: str, partition: int, position: Start) -> pb.ListOffsetsPartition:
    """Return the offset query for one partition: earliest, latest, or the first record at or after a time in
    milliseconds.
    """
    message = pb.ListOffsetsPartition(topic_id=topic_id, topic=topic, partition=partition)
    if position == "earliest":
        message.earliest = True
    elif position == "latest":
        message.latest = True
    else:
        message.timestamp_ms = position
    return message


def told_position(offset: int, answer: pb.ListedOffset | pb.Error) -> Offset:
    """Pair an offset with the leader epoch of the response that gave it. Without the epoch, a later recovery that
    changed the records before that offset would go unnoticed.
    """
    return Offset(offset, told_epoch(answer) or None)


def told_epoch(answer: pb.ListedOffset | pb.Error) -> int:
    """Return the leader epoch of a response; 0 without one."""
    return answer.leader_epoch or (answer.visible_end_epoch if isinstance(answer, pb.ListedOffset) else 0)
