"""Counts the requests that the ports refuse, and remembers who sent the recent ones."""

from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from quorumlog.common.acls import WILDCARD
from quorumlog.node.api.activity.connections import shown
from quorumlog.node.api.context import RequestContext
from quorumlog.node.clock import Clock
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import SCHEMAS_TOPIC

RECENT_SECONDS: Final = 600
ENTRIES_MAX: Final = 200
CONNECT: Final = "connect"
"""Stands for the API where the connection itself is refused."""

ROUTINE_ERRORS: Final = frozenset(
    (
        *(pb.OK, pb.NOT_LEADER, pb.NO_LEADER, pb.NOT_COORDINATOR, pb.NOT_YET_AVAILABLE, pb.TIMED_OUT),
        *(pb.STARTING, pb.NOT_FOUNDED, pb.SHUTTING_DOWN),
        *(pb.UNKNOWN_MEMBER, pb.STALE_MEMBER_EPOCH, pb.PARTITION_NOT_OWNED),
        *(pb.OUT_OF_ORDER_SEQUENCE, pb.DUPLICATE_SEQUENCE, pb.OFFSET_CONFLICT),
        *(pb.TOPIC_EXISTS, pb.QUEUE_EXISTS, pb.ALREADY_FOUNDED),
    )
)
"""A correct client gets these in a failover, a rebalance or a race, and deals with them. They are not counted."""


def is_probe(request: object) -> bool:
    """Whether an error is a normal answer to a request, as to some of `group describe` and of the archiver.

    A fetch of one byte asks whether a log has a position. Listing the queue `*` asks whether one may see all queues.
    """
    if isinstance(request, pb.FetchRequest):
        return request.max_bytes == 1 and not request.max_wait_ms
    return isinstance(request, pb.ListQueuesRequest) and request.name == WILDCARD


def is_empty_registry(topic: pb.TopicMetadata) -> bool:
    """Whether it says that the schema registry's topic is missing. That is normal until the first schema is stored."""
    return topic.name == SCHEMAS_TOPIC and topic.error.code == pb.UNKNOWN_TOPIC


class Refusal(NamedTuple):
    """The labels of the metric. A client must not be able to choose any of them freely."""

    protocol: str
    api: str
    reason: str


class _Key(NamedTuple):
    host: str
    user: str
    refusal: Refusal
    client_id: str


class _Latest(NamedTuple):
    total: int
    at: float
    message: str


class RefusalLog:
    """A client that repeats a request takes one entry, however often it reconnects."""

    def __init__(self) -> None:
        self.counts = Counter[Refusal]()
        self._entries: dict[_Key, _Latest] = {}
        """The oldest first."""

    def add(self, refusal: Refusal, caller: RequestContext, client_id: str, message: str, clock: Clock) -> None:
        """Count one refusal."""
        self.counts[refusal] += 1
        self._expire(now := clock.now())
        account = caller.reservation.account
        user = account.failed_login or caller.principal or ""
        account.failed_login = ""
        key = _Key(caller.host, shown(user), refusal, shown(client_id))
        before = self._entries.pop(key, None)
        self._entries[key] = _Latest(before.total + 1 if before else 1, now, shown(message))
        if len(self._entries) > ENTRIES_MAX:
            del self._entries[self._most_crowded()]

    def recent(self, clock: Clock) -> Iterator[pb.RefusedClient]:
        """The recent refusals, for a caller that may describe the cluster."""
        self._expire(now := clock.now())
        for key, latest in self._entries.items():
            yield pb.RefusedClient(
                **key.refusal._asdict(),
                user=key.user,
                client_id=key.client_id,
                host=key.host,
                count=latest.total,
                seconds_ago=now - latest.at,
                message=latest.message,
            )

    def _expire(self, now: float) -> None:
        while self._entries and self._entries[oldest := next(iter(self._entries))].at < now - RECENT_SECONDS:
            del self._entries[oldest]

    def _most_crowded(self) -> _Key:
        """The oldest entry of the host, user and reason that have the most, so that a client that keeps changing its id
        displaces only itself. Such ids tend to begin alike, which tells it from a neighbour with the same error.
        """
        rows = [(key.host, key.user, key.refusal, key.client_id[:1], key.client_id[:8], key) for key in self._entries]
        for column in range(len(rows[0]) - 1):
            ((commonest, _),) = Counter([row[column] for row in rows]).most_common(1)
            rows = [row for row in rows if row[column] == commonest]
        return rows[0][-1]
