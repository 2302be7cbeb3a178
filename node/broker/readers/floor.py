"""The *floor* of a partition: the lowest offset that a known reader still needs.

It only lowers what a leader proposes to delete, and is no part of the replicated state. Queues and MQTT sessions have
their positions in the partition. Those of consumer groups are fetched from their coordinators when records could be
deleted, so producing, fetching and committing cost nothing more. Without an answer, nothing is deleted.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.fetch.partition_reader import epoch_end
from quorumlog.node.broker.readers.commits import CommitCalls
from quorumlog.node.broker.readers.reader import LocalReaders, Reader
from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.share_groups import SHARE
from quorumlog.node.replica.replica import Replica
from quorumlog.node.util.tasks import Callback, Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.epochs import recovery_epoch
from quorumlog.proto.findings.archives import is_archive_group
from quorumlog.proto.internal_pb2 import GroupReader, ReadersAnswer, ReadersQuery
from quorumlog.proto.mqtt_shares import is_share_queue

FRESH_SECONDS: Final = 3.0
"""For how long an answer permits deleting. A group that is reset backwards in that time may find its records gone."""
PARTITIONS_PER_QUERY_MAX: Final = 1024


@dataclass(slots=True)
class _Groups:
    """What the coordinators have said about one partition."""

    end_offset: int
    """The high watermark when they were asked. A group that has joined since may need all from here on."""
    version: tuple[int, ...]
    """`CommitCalls.version` when they were asked."""
    answered_at: float = 0.0
    readers: list[Reader] = field(default_factory=list)
    share_standings: Mapping[str, int] = field(default_factory=dict)
    error: pb.Error | None = None
    """Set if a coordinator has not answered. Then `readers` is incomplete."""


class Floor(Service):
    """Knows the readers of the partitions that this node leads.

    Background work first looks at `estimate`, which is free. Only if that lets records go does it `ask`, and then it
    deletes no further than `permitted`. A request awaits `readers`.
    """

    def __init__(self, context: BrokerContext, commits: CommitCalls) -> None:
        self.kinds: dict[pb.ReaderKind.ValueType, LocalReaders] = {}
        self.version = commits.version
        self._commits = commits
        self._catalogue = context.catalogue
        self._clock = context.clock
        self._containment = context.containment
        self._supervisor = context.supervisor
        self._groups: dict[LeaderTerm, _Groups] = {}
        """The last answer for each partition."""
        self._waiting: dict[LeaderTerm, list[Callable[[], None]]] = {}
        """The partitions for the next query, and who is told of its answer."""
        self._is_asking = False
        self._passed_over: set[LeaderTerm] = set()

    def add(self, kind: pb.ReaderKind.ValueType, readers: LocalReaders) -> None:
        """Make every deleting path respect another kind of readers."""
        self.kinds[kind] = readers

    async def readers(self, leader: LeaderTerm) -> list[Reader]:
        """All readers of a partition as of now, lowest first. Raises Refused if some cannot be learned."""
        answers = await Callback[dict[LeaderTerm, _Groups]](partial(self._query, [leader], every=True))
        if not leader.active:
            raise Refused(leader.not_leader())
        if (error := self._obstacle(leader.replica, answers[leader])) is not None:
            raise Refused(error)
        self._groups[leader] = answers[leader]
        return self.known(leader)

    def known(self, leader: LeaderTerm) -> list[Reader]:
        """The readers by the last answer, lowest first. Of groups it may have only the lowest of each standing."""
        readers = self._all(leader, self._groups.get(leader))
        return sorted(readers, key=lambda reader: (reader.offset, reader.standing, reader.name))

    def is_complete(self, leader: LeaderTerm) -> bool:
        """Whether all coordinators have answered the last query."""
        return leader in self._groups and self._obstacle(leader.replica, self._groups[leader]) is None

    def topics_awaiting_upgrade(self) -> list[str]:
        """The topics that lose no record by default until the feature level is raised; see `CommitCalls`."""
        if self._catalogue.feature_level >= FeatureLevel.READER_FLOOR:
            return []
        obstacles = {one.replica: self._obstacle(one.replica, groups) for one, groups in self._groups.items()}
        waiting = (replica for replica, error in obstacles.items() if error and error.code == pb.UNSUPPORTED_VERSION)
        return sorted({replica.descriptor.topic for replica in waiting})

    def pass_over(self, leader: LeaderTerm) -> None:
        """For the rest of the term, keep nothing for throw-away groups that have members."""
        self._passed_over.add(leader)

    def is_current(self, leader: LeaderTerm, version: tuple[int, ...]) -> bool:
        """Whether there is a complete answer from the time of this `version`."""
        return self.is_complete(leader) and self._groups[leader].version == version

    def estimate(self, leader: LeaderTerm, ignores: Callable[[Reader], bool] | None = None) -> int:
        """The most that `permitted` would be after `ask`."""
        groups = self._groups[leader] if self.is_current(leader, self.version()) else None
        return _lowest(self._all(leader, groups), ignores, leader.replica.high_watermark)

    def permitted(self, leader: LeaderTerm, ignores: Callable[[Reader], bool] | None = None) -> int:
        """The offset below which records may be deleted now; 0 without a fresh answer."""
        groups = self._groups.get(leader)
        if groups is None or self._clock.now() > groups.answered_at + FRESH_SECONDS:
            return 0
        if self._obstacle(leader.replica, groups) is not None:
            return 0
        return _lowest(self._all(leader, groups), ignores, groups.end_offset)

    def ask(self, leader: LeaderTerm, done: Callable[[], None]) -> None:
        """Fetch the groups' positions, together with those in other partitions. `done` follows a failure too."""
        self._waiting.setdefault(leader, []).append(self._containment.bind(done))

    def on_resigned(self, leader: LeaderTerm) -> None:
        """See `Service`."""
        self._groups.pop(leader, None)
        self._passed_over.discard(leader)

    def tick(self, now: float) -> None:
        """Send the next query."""
        if not self._waiting or self._is_asking:
            return
        asked = {one: self._waiting.pop(one) for one in list(islice(self._waiting, PARTITIONS_PER_QUERY_MAX))}

        def finish() -> None:
            self._is_asking = False
            while asked:
                for done in asked.pop(next(iter(asked))):
                    done()

        def on_answers(answers: dict[LeaderTerm, _Groups]) -> None:
            self._groups.update({leader: groups for leader, groups in answers.items() if leader.active})
            finish()

        self._is_asking = True
        part = self._supervisor.part("the search for unread records", drop=finish)
        part.run(self._query, [leader for leader in asked if leader.active], on_answers)

    def _query(
        self, leaders: Sequence[LeaderTerm], done: Callable[[dict[LeaderTerm, _Groups]], None], every: bool = False
    ) -> None:
        version = self._commits.version()
        found = {leader: _Groups(leader.replica.high_watermark, version) for leader in leaders}
        by_place = {_place_of(leader.replica): leader for leader in leaders}

        def on_answers(answers: Sequence[ReadersAnswer]) -> None:
            errors = [one.error for one in answers if one.error.code]
            error = min(errors, key=lambda one: one.code == pb.UNSUPPORTED_VERSION, default=None)  # see `_obstacle`
            standings = {name: standing for one in answers for name, standing in one.share_standings.items()}
            for groups in found.values():
                groups.answered_at = self._clock.now()
                groups.share_standings = standings
                groups.error = error
            for answer in answers:
                for row in answer.readers:
                    leader = by_place[TopicPartition.of(row.partition)]
                    if leader.active:
                        found[leader].readers.append(_group_reader(leader.replica, row))
            done(found)

        self._commits.ask(self._query_for(leaders, every), on_answers)

    def _query_for(self, leaders: Sequence[LeaderTerm], every: bool) -> ReadersQuery:
        query = ReadersQuery(every=every)
        topics: dict[bytes, ReadersQuery.Topic] = {}
        for leader in leaders:
            place = leader.replica.descriptor
            if place.topic_id not in topics:
                topics[place.topic_id] = query.topics.add(topic_id=place.topic_id, name=place.topic)
                queues = self._catalogue.queues_of(place.topic_id)
                query.share_groups.extend(queue.group for queue in queues if queue.group_type == SHARE)
            topics[place.topic_id].partitions.append(place.partition)
        return query

    def _obstacle(self, replica: Replica, groups: _Groups) -> pb.Error | None:
        if groups.error is None or groups.error.code != pb.UNSUPPORTED_VERSION:
            return groups.error
        # Until the cluster is upgraded, some groups cannot be seen from here. Settled jobs would fill the disk
        # meanwhile, so a queue's own topic goes by the groups that can.
        is_own_topic = any(queue.owns_topic for queue in self._catalogue.queues_of(replica.descriptor.topic_id))
        return None if is_own_topic else groups.error

    def _all(self, leader: LeaderTerm, groups: _Groups | None) -> Iterator[Reader]:
        replica = leader.replica
        yield from self._queue_readers(replica, {} if groups is None else groups.share_standings)
        for kind in self.kinds.values():
            yield from kind.readers(replica)
        for reader in () if groups is None else groups.readers:
            if not (reader.standing is Standing.THROW_AWAY and reader.is_connected and leader in self._passed_over):
                yield reader

    def _queue_readers(self, replica: Replica, share_standings: Mapping[str, int]) -> Iterator[Reader]:
        assert replica.partition is not None
        for queue in self._catalogue.queues_of(replica.descriptor.topic_id):
            state = replica.partition.queues.by_id.get(queue.queue_id)
            offset = 0 if state is None else state.floor()
            is_connected = state is not None and bool(state.workers)
            if queue.group_type == SHARE:
                standing = Standing(share_standings.get(queue.group, Standing.FIRM))
                yield Reader(pb.READER_SHARE_GROUP, queue.group, offset, standing, is_connected)
            elif is_share_queue(queue):
                unread = None if state is None else state.count_unsettled()
                yield Reader(pb.READER_MQTT_SHARE, queue.name, offset, Standing.FIRM, is_connected, unread_max=unread)
            else:
                yield Reader(pb.READER_QUEUE, queue.name, offset, Standing.FIRM, is_connected)


def _lowest(readers: Iterable[Reader], ignores: Callable[[Reader], bool] | None, end_offset: int) -> int:
    return min((end_offset, *(reader.offset for reader in readers if ignores is None or not ignores(reader))))


def _place_of(replica: Replica) -> TopicPartition:
    return TopicPartition(replica.descriptor.topic_id, replica.descriptor.partition)


def _group_reader(replica: Replica, row: GroupReader) -> Reader:
    kind = pb.READER_ARCHIVE if is_archive_group(row.group) else pb.READER_GROUP
    offset = row.offset
    if row.leader_epoch > 0:
        # After an unsafe recovery, other records may have the offsets that the group has read.
        offset = min(offset, epoch_end(replica, row.leader_epoch)[1])
        if kind == pb.READER_ARCHIVE and recovery_epoch(row.leader_epoch) != recovery_epoch(replica.raft.term):
            offset = 0  # to go on, its archiver compares the whole log
    archived = range(row.archived.first_offset, row.archived.end_offset)
    return Reader(kind, row.group, offset, Standing(row.standing), row.has_members, row.is_copy, archived=archived)
