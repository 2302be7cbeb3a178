"""The side of a partition's leader: tells a coordinator the log's bounds, and watches where a Kafka member begins."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.fetch.list_offsets import ListOffsetsHandler
from quorumlog.node.groups.first_reads import FirstReads
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import StartAnswer, StartQuery

WATCH_SECONDS: Final = 15.0
"""A watch ends after this long, unless every coordinator has had its verdict before."""
RESEND_SECONDS: Final = (2.0, 4.0)
"""An answer is late mostly because the leader is busy, and each resend adds to its work."""


class KafkaClient(NamedTuple):
    """All that a fetch tells of its sender."""

    user: str
    client_id: str
    host: str


@dataclass(slots=True)
class _Watch:
    leader: LeaderTerm
    """A member may have begun at another leader, so the watch is valid only in this term."""
    reads: FirstReads
    ends_at: float = 0.0
    undecided: set[str] = field(default_factory=set)
    """Those of `reads.members` whose coordinators have had no verdict yet."""


class StartWatches(Service):
    """Sends `StartQuery`, and answers it for the partitions that this node leads."""

    def __init__(self, context: BrokerContext, offsets: ListOffsetsHandler) -> None:
        self._context = context
        self._offsets = offsets
        self._watches: dict[tuple[str, str], dict[TopicPartition, _Watch]] = {}
        """By user and client id. Empty except just after an assignment, so fetches seldom have more to do."""
        self.rpc = LeaderRpc(
            context,
            ("start_query", StartQuery),
            ("start_answer", StartAnswer),
            self._serve,
            resend_seconds=RESEND_SECONDS,
        )

    @property
    def is_watching(self) -> bool:
        """Whether `watched` may find anything."""
        return bool(self._watches)

    def watched(self, client: KafkaClient) -> Iterator[tuple[bytes, str, int, FirstReads]]:
        """The topic id, topic name and partition of each watch that must hear of this client's requests."""
        for partition, watch in self._watches.get((client.user, client.client_id), {}).items():
            if client.host in watch.reads.hosts:
                yield partition.topic_id, watch.leader.replica.descriptor.topic, partition.partition, watch.reads

    @override
    def tick(self, now: float) -> None:
        """End the watches that are over."""
        for key, watches in list(self._watches.items()):
            for partition, watch in list(watches.items()):
                if now >= watch.ends_at or not watch.undecided or not watch.leader.active:
                    del watches[partition]
            if not watches:
                del self._watches[key]

    def _serve(self, query: StartQuery, reply: Callable[[StartAnswer], None]) -> None:
        if query.wants_verdict:
            reply(self._verdict(query))
            return

        def on_listed(response: pb.ListOffsetsResponse) -> None:
            earliest, latest = response.offsets
            if earliest.error.code or latest.error.code:
                reply(StartAnswer(error=earliest.error if earliest.error.code else latest.error))
                return
            is_empty = earliest.offset == max(latest.offset, latest.high_watermark)
            if not query.member or is_empty:
                reply(StartAnswer(earliest=earliest.offset, is_empty=is_empty))
            elif (leader := self._context.leaders.serving.get(query.raft_group_id)) is None:
                reply(StartAnswer(error=_moved()))
            else:
                self._watch(leader, query, latest.offset)
                reply(StartAnswer(earliest=earliest.offset, term=leader.term))

        topic_id, number = TopicPartition.of(query.partition)
        request = pb.ListOffsetsRequest()
        request.partitions.add(topic_id=topic_id, partition=number, earliest=True)
        request.partitions.add(topic_id=topic_id, partition=number, latest=True, isolation=pb.READ_COMMITTED)
        self._offsets.list_offsets(request, on_listed)

    def _watch(self, leader: LeaderTerm, query: StartQuery, end: int) -> None:
        watches = self._watches.setdefault((query.user, query.client_id), {})
        partition = TopicPartition.of(query.partition)
        watch = watches.get(partition)
        if watch is None or watch.leader is not leader or not watch.undecided:
            watch = _Watch(leader, FirstReads(end))
            watches[partition] = watch
        watch.ends_at = self._context.clock.now() + WATCH_SECONDS
        watch.undecided.add(query.member)
        watch.reads.members.add(query.member)
        watch.reads.hosts.add(query.host)

    def _verdict(self, query: StartQuery) -> StartAnswer:
        if (leader := self._context.leaders.serving.get(query.raft_group_id)) is None:
            return StartAnswer(error=_moved())
        if leader.term != query.term:
            return StartAnswer(is_unwatched=True)
        watch = self._watches.get((query.user, query.client_id), {}).get(TopicPartition.of(query.partition))
        if watch is None or not watch.leader.active or query.member not in watch.reads.members:
            return StartAnswer()
        verdict = watch.reads.verdict()
        if not verdict.is_pending:
            watch.undecided.discard(query.member)
        return verdict


def _moved() -> pb.Error:
    return make_error(pb.NOT_LEADER, "this node does not lead the partition")
