"""The *floor* of a partition: the lowest offset that a known reader still needs.

It only lowers what a leader proposes to delete, and is no part of the replicated state. Queues and MQTT sessions have
their positions in the partition. Those of consumer groups are fetched from their coordinators when records could be
deleted, so producing, fetching and committing cost nothing more. Without an answer, nothing is deleted.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice
from typing import Final, override

from quorumlog.common.findings.archives import is_archive_group
from quorumlog.common.mirrors.holds import is_mirror_group
from quorumlog.common.mqtt_shares import is_share_queue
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
from quorumlog.proto.internal_pb2 import GroupReader, ReadersAnswer, ReadersQuery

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
    mirrors: list[Reader] = field(default_factory=list)
    """They hold only tombstones, so that a lost standby never fills the disks of its source with records."""
    readers: list[Reader] = field(default_factory=list)
    share_standings: Mapping[str, int] = field(default_factory=dict)
    error: pb.Error | None = None
    """Set if a coordinator has not answered. Then the three fields above are those of the answer before."""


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
        self._given_up: dict[LeaderTerm, int] = {}

    def add(self, kind: pb.ReaderKind.ValueType, readers: LocalReaders) -> None:
        """Make every deleting path respect another kind of readers."""
        self.kinds[kind] = readers

    async def readers(self, leader: LeaderTerm) -> list[Reader]:
        """All readers of a partition as of now, lowest first. Raises Refused if some cannot be learned."""
        answers = await Callback[dict[LeaderTerm, _Groups]](partial(self._query, [leader], every=True))
        if not leader.active:
            raise Refused(leader.not_leader())
        if (error := answers[leader].error) is not None:
            raise Refused(error)
        self._groups[leader] = answers[leader]
        return self.known(leader)

    def known(self, leader: LeaderTerm) -> list[Reader]:
        """The readers by the last answer, lowest first. Of groups it may have only the lowest of each standing."""
        readers = self._all(leader, self._groups.get(leader))
        return sorted(readers, key=lambda reader: (reader.offset, reader.standing, reader.name))

    def is_complete(self, leader: LeaderTerm) -> bool:
        """Whether all coordinators have answered the last query."""
        return leader in self._groups and self._groups[leader].error is None

    def give_way(self, leader: LeaderTerm, offset: int) -> None:
        """For the rest of the term, keep nothing below `offset` for soft holds. One that turns firm holds again."""
        self._given_up[leader] = max(offset, self.given_up(leader))

    def given_up(self, leader: LeaderTerm) -> int:
        """The offset below which soft holds have given way."""
        return self._given_up.get(leader, 0)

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
        if groups is None or groups.error is not None or self._clock.now() > groups.answered_at + FRESH_SECONDS:
            return 0
        return _lowest(self._all(leader, groups), ignores, groups.end_offset)

    def _mirrored_below(self, leader: LeaderTerm) -> int:
        """The offset below which all mirrors had copied the partition, by the last answer."""
        groups = self._groups.get(leader)
        return _lowest(() if groups is None else groups.mirrors, None, leader.replica.high_watermark)

    def estimate_for_tombstones(self, leader: LeaderTerm) -> int:
        """`estimate`, with the mirrors."""
        estimate = self.estimate(leader)
        return min(estimate, self._mirrored_below(leader)) if self.is_current(leader, self.version()) else estimate

    def permitted_for_tombstones(self, leader: LeaderTerm) -> int:
        """`permitted`, with the mirrors."""
        return min(self.permitted(leader), self._mirrored_below(leader))

    def ask(self, leader: LeaderTerm, done: Callable[[], None]) -> None:
        """Fetch the groups' positions, together with those in other partitions. `done` follows a failure too."""
        self._waiting.setdefault(leader, []).append(self._containment.bind(done))

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """See `Service`."""
        self._groups.pop(leader, None)
        self._given_up.pop(leader, None)

    @override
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
            error = next((one.error for one in answers if one.error.code), None)
            standings = {name: standing for one in answers for name, standing in one.share_standings.items()}
            for leader, groups in found.items():
                groups.answered_at = self._clock.now()
                groups.share_standings = standings
                if error is not None:  # so that a hold, and its refusal of writes, outlasts a change of coordinator
                    found[leader] = replace(self._groups.get(leader, groups), error=error)
            for row in (row for answer in answers for row in answer.readers) if error is None else ():
                leader = by_place[TopicPartition.of(row.partition)]
                if leader.active:
                    readers = found[leader].mirrors if is_mirror_group(row.group) else found[leader].readers
                    readers.append(_group_reader(leader.replica, row))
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

    def _all(self, leader: LeaderTerm, groups: _Groups | None) -> Iterator[Reader]:
        replica = leader.replica
        given_up = self.given_up(leader)
        for reader in chain(
            self._queue_readers(replica, {} if groups is None else groups.share_standings),
            *(kind.readers(replica) for kind in self.kinds.values()),
            () if groups is None else groups.readers,
        ):
            if reader.standing is Standing.FIRM:
                yield reader
            # until 0.10: a coordinator of 0.8 judges by other rules.
            elif self._catalogue.feature_level < FeatureLevel.SOFT_HOLDS:
                yield reader._replace(standing=Standing.FIRM)
            else:
                yield reader._replace(offset=max(reader.offset, given_up))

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
                standing = self.kinds[pb.READER_MQTT_SESSION].standing_of_queue(replica, queue)
                yield Reader(pb.READER_MQTT_SHARE, queue.name, offset, standing, is_connected, unread_max=unread)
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
