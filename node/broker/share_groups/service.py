"""A share group has its members in `__groups`, and one queue for each topic in `__cluster`.

No write covers both. So the coordinator creates queues after their group, and deletes them before it. Queues without
a group, as after a restore, get an empty one, with which they expire.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, override

from quorumlog.common.findings.archives import ARCHIVE_ID
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.groups import GroupsHandler
from quorumlog.node.broker.queues.admin import Change, QueueAdminHandler
from quorumlog.node.broker.share_groups.archived_starts import ArchivedStarts
from quorumlog.node.broker.share_groups.member_counts import MemberCounts
from quorumlog.node.broker.share_groups.positions import CALL_SECONDS, PositionCalls, Positions, log_queries
from quorumlog.node.broker.share_groups.stream_members import StreamMembers
from quorumlog.node.broker.share_groups.temporary_groups import TemporaryGroups
from quorumlog.node.containment import RequestOwner
from quorumlog.node.groups.kafka.coordinator import KafkaCoordinator
from quorumlog.node.groups.kafka.errors import GroupError
from quorumlog.node.groups.kafka.heartbeats import INTERVAL_MS, RECONCILING_INTERVAL_MS, Reply
from quorumlog.node.groups.kafka.messages import Heartbeat, HeartbeatResult
from quorumlog.node.groups.missed import describe_missed
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.groups.unary import no_position
from quorumlog.node.metadata import share_groups as shares
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.configs import MESSAGE_BYTES_MAX
from quorumlog.node.metadata.topics import GROUPS_TOPIC, Topic
from quorumlog.node.util import tasks
from quorumlog.node.util.tasks import Refused, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import Position, PositionQuery, ShareGroupRequest
from quorumlog.proto.names import EARLIEST_LOCAL, ROCKETMQ_GROUP

log = logging.getLogger(__name__)

SWEEP_SECONDS: Final = 60.0
SWEEP_SOON_SECONDS: Final = 1.0
BACKLOG_SECONDS: Final = 0.5
"""Short, because `doctor` and the console allow 2 s for all groups of a node."""

Done = Callable[[pb.Error | None], None]


class ShareGroupsHandler(Service):
    """`configure`, `positions` and `start_for_streams` work on any node, the rest on the group's coordinator."""

    def __init__(
        self,
        context: BrokerContext,
        groups: GroupsHandler,
        admin: QueueAdminHandler,
        positions: PositionCalls,
        archived_starts: ArchivedStarts,
    ) -> None:
        self.member_counts = MemberCounts(context)
        self._context = context
        self._catalogue = context.catalogue
        self._groups = groups
        self._admin = admin
        self._positions = positions
        self._archived_starts = archived_starts
        self._creating: set[str] = set()
        self._closed: set[str] = set()
        """Groups that take no members while their queues are reset or deleted."""
        self._temporary = TemporaryGroups(context.catalogue, groups)
        self.stream_members = StreamMembers(context, groups, self._closed, self._temporary)
        self._refusals: dict[tuple[str, str], pb.Error] = {}
        """By group and topic: why there is no queue. The next heartbeat is told."""
        self._sweep_at = 0.0

    def heartbeat(
        self, at: KafkaCoordinator, group: str, beat: Heartbeat, user: str, reads: Callable[[str], bool], reply: Reply
    ) -> None:
        """Answer with all partitions of the member's topics. `reads` tells whether `user` may read a topic."""

        def answer(result: HeartbeatResult) -> None:
            if not result.error and at.is_share_group(group):
                self.member_counts.announce(at.state.groups[group])
            if result.error or not result.member_id or result.member_epoch < 0:
                reply(result)
            else:
                names = at.state.groups[group].members[result.member_id].topics
                reply(self._assign(group, list(filter(beat.sees, names)), user, reads, result))

        if group in self._closed:
            reply(HeartbeatResult(GroupError.COORDINATOR_LOAD_IN_PROGRESS, "the group is being reset or deleted"))
        else:
            timeout_ms = int(shares.config_of(self._catalogue, group, shares.SESSION_MS))
            owned = self._context.containment.bind(answer)
            at.consumer_heartbeat(group, replace(beat, share_timeout_ms=timeout_ms), owned, self._context.clock.now())

    def _assign(
        self, group: str, names: Sequence[str], user: str, reads: Callable[[str], bool], result: HeartbeatResult
    ) -> HeartbeatResult:
        topics = self._open_topics(names)
        missing = []
        assigned = list[TopicPartition]()
        for topic in topics:
            # Without permission the member creates no queue, and its fetch tells it why it gets nothing.
            if shares.queue_of(self._catalogue, group, topic.topic_id) is not None or not reads(topic.name):
                assigned += (TopicPartition(topic.topic_id, one.partition) for one in topic.partitions)
            elif (error := self._refusals.pop((group, topic.name), None)) is not None:
                message = f"the group cannot read topic {topic.name!r}: {error.message}; {error.hint}"
                code = GroupError.INVALID_REQUEST if error.below_log_start else GroupError.GROUP_MAX_SIZE_REACHED
                return HeartbeatResult(code, message)
            else:
                missing.append(topic)
        if missing and group not in self._creating:
            self._creating.add(group)
            # Without this member's permit, because all members would be told of its refusal.
            work = self._create(group, missing, user)
            owner = RequestOwner("creating a share group's queues")
            self._context.containment.run(owner, self._run, work, lambda _: self._creating.remove(group))
        interval_ms = int(shares.config_of(self._catalogue, group, shares.HEARTBEAT_MS))
        if missing or len(topics) < len(names):
            interval_ms = RECONCILING_INTERVAL_MS if missing else INTERVAL_MS
        return replace(result, interval_ms=interval_ms, assignment=assigned)

    def _open_topics(self, names: Iterable[str]) -> list[Topic]:
        return [one for one in map(self._catalogue.topic, names) if one and not (one.internal or one.restoring)]

    async def _create(self, group: str, topics: Sequence[Topic], user: str) -> None:
        await self._context.metadata.current()  # its configs may have been set through another node just now
        for topic in topics:
            try:
                await self._start(group, topic, {}, None, user)
            except Refused as failed:
                if not failed.error.retriable and failed.error.code not in (pb.UNKNOWN_TOPIC, pb.TIMED_OUT):
                    self._refusals[group, topic.name] = failed.error
                    # librdkafka shows only the error's code.
                    why = f"{failed.error.message}; {failed.error.hint}"
                    log.warning("share group %r cannot read topic %s: %s", group, topic.name, why)

    async def _start(
        self, group: str, topic: Topic, offsets: Mapping[int, int], replaced: pb.Queue | None, user: str
    ) -> None:
        """Partitions that are not in `offsets` start where the replaced queue is, or by the group's config."""
        starts = [offsets.get(number, 0) for number in range(len(topic.partitions))]
        others = [number for number in range(len(starts)) if number not in offsets]
        request = ShareGroupRequest(group=group, topic_id=topic.topic_id, start_offsets=starts, creator=user)
        reader = f"group {group!r}"
        await self._archived_starts.check(reader, topic, offsets, "reset it to that offset or a later one")
        if replaced is not None:
            check(await self._context.registry.before_queue_deletion([replaced]))
            request.replaces = replaced.queue_id
            await self._find_starts(request, topic, _queue_queries(replaced, others))
        elif offsets and shares.is_for_streams(self._catalogue, group):
            request.for_streams = True
            await self._start_by(request, topic, others, "earliest", "reset all of its partitions")
        else:
            await self._prepare_dead_letters(shares.config_of(self._catalogue, group, shares.DEAD_LETTERS))
            reset = shares.config_of(self._catalogue, group, shares.OFFSET_RESET)
            fix = f"set the group's config {shares.OFFSET_RESET}={EARLIEST_LOCAL}"
            await self._start_by(request, topic, others, reset, fix)
        await self._create_queue(request)

    async def start_for_streams(self, group: str, topic: Topic, user: str, reset: str, *, temporary: bool) -> None:
        """Create the queue of a group that a `Consume` stream has joined, unless it has one. Raises Refused.

        `reset` says where it begins, like a share group's OFFSET_RESET.
        """
        partitions = range(len(topic.partitions))
        request = ShareGroupRequest(group=group, topic_id=topic.topic_id, creator=user, for_streams=True)
        request.temporary = temporary
        request.start_offsets.extend(0 for _ in partitions)
        await self._start_by(request, topic, partitions, reset, "set start to START_EARLIEST_LOCAL")
        await self._create_queue(request)

    async def _start_by(
        self, request: ShareGroupRequest, topic: Topic, partitions: Sequence[int], reset: str, fix: str
    ) -> None:
        """Set the start offsets of these partitions as `reset` says. Raises Refused, with `fix`, if one is archived."""
        is_served = ARCHIVE_ID in topic.configs
        if (position := shares.start_position(reset, self._context.clock.wall_ms())) is not None:
            position.local_only = not is_served  # only a served archive can tell whether a time lies in it
            await self._find_starts(request, topic, log_queries(topic, partitions, position))
        if reset not in ("latest", EARLIEST_LOCAL):
            starts = {number: request.start_offsets[number] for number in partitions}
            reader = f"group {request.group!r}"
            by_time = position is not None and not is_served
            await self._archived_starts.check(reader, topic, starts, fix, by_time=by_time)

    async def _find_starts(
        self, request: ShareGroupRequest, topic: Topic, queries: Mapping[int, PositionQuery]
    ) -> None:
        for number, found in (await self._positions.ask(topic, queries)).items():
            check(found.error)
            request.start_offsets[number] = found.offset

    async def _create_queue(self, request: ShareGroupRequest) -> None:
        try:
            await self._change(request)
        except Refused as refused:
            rivals = shares.rivals(self._catalogue, request, refused.error)
            if not (rivals and await self._context.registry.make_room_for_queue(rivals)):
                raise
            await self._change(request)

    async def _prepare_dead_letters(self, name: str) -> None:
        """Kafka's dead letters go to a topic, and ours to a queue. An existing topic keeps its retention."""
        if name and name not in self._catalogue.queues:
            request = pb.CreateQueueRequest(name=name, policy=pb.QueuePolicy(max_attempts=0, dead_letters=""))
            if name in self._catalogue.topics:
                request.topic = name
                request.policy.follows_retention = True
            else:
                request.configs["max.message.bytes"] = str(MESSAGE_BYTES_MAX)
            await self._change(request, done_before=pb.QUEUE_EXISTS)

    def configure(self, request: ShareGroupRequest, done: Done) -> None:
        """Change a group's configs, and its queues with them."""

        async def configure() -> None:
            await self._prepare_dead_letters(request.set.get(shares.DEAD_LETTERS, ""))
            await self._change(request)

        self._run(configure(), done)

    def positions(self, queue: pb.Queue, done: Callable[[Positions], None], timeout: float = CALL_SECONDS) -> None:
        """How far an existing queue has come in each partition."""
        topic = self._catalogue.topics[queue.topic]
        queries = _queue_queries(queue, range(len(topic.partitions)))
        self._context.tasks.answer(
            lambda error: dict.fromkeys(queries, Position(error=error)),
            self._positions.ask(topic, queries, timeout),
            done,
        )

    async def describe_group(self, request: pb.DescribeGroupRequest) -> pb.DescribeGroupResponse:
        """Describe a group of any type, with what it has missed, and the backlogs of its queues."""
        response = await tasks.Callback[pb.DescribeGroupResponse](partial(self._groups.describe_group, request))
        is_unknown = response.error.code == pb.UNKNOWN_GROUP
        if is_unknown and (queues := shares.all_queues(self._catalogue, request.group, ROCKETMQ_GROUP)):
            # Only its bridges know its members, so it has no coordinator.
            return await self._add_backlogs(pb.DescribeGroupResponse(group=request.group, state=ROCKETMQ_GROUP), queues)
        at = self._groups.coordinator_of(request.group)
        if response.error.code or isinstance(at, pb.Error):
            return response
        if not at.is_share_group(request.group):
            if (group := at.state.groups.get(request.group)) is not None:
                response.missed.extend(describe_missed(group, self._groups.topics, self._context.clock.wall_ms()))
            return response
        return await self._add_backlogs(response, shares.all_queues(self._catalogue, request.group))

    async def _add_backlogs(
        self, response: pb.DescribeGroupResponse, queues: list[pb.Queue]
    ) -> pb.DescribeGroupResponse:
        backlogs = await tasks.gather(partial(self.positions, queue, timeout=BACKLOG_SECONDS) for queue in queues)
        for queue, positions in zip(queues, backlogs, strict=True):
            for number, found in sorted(positions.items()):
                place = pb.TopicPartition(topic=queue.topic, partition=number)
                offset = -1 if found.error.code else found.offset
                response.backlogs.add(partition=place, offset=offset, unsettled=found.unsettled, missed=found.missed)
        return response

    def reset(
        self, at: KafkaCoordinator, group: str, offsets: Mapping[str, Mapping[int, int]], user: str, done: Done
    ) -> None:
        """Move an empty group to these offsets, by topic and partition. It is created if need be."""

        async def reset() -> None:
            for name, starts in offsets.items():
                if not (topics := self._open_topics([name])):
                    raise Refused(self._catalogue.no_topic(name))
                replaced = shares.queue_of(self._catalogue, group, topics[0].topic_id)
                await self._start(group, topics[0], starts, replaced, user)

        self._while_empty(at, group, reset, done, is_reset=True)

    def commit_offsets(
        self, request: pb.CommitOffsetsRequest, user: str, reply: Callable[[pb.CommitOffsetsResponse], None]
    ) -> None:
        """Commit for a consumer group. A share group is reset to the offsets instead."""

        def done(error: pb.Error | None) -> None:
            reply(pb.CommitOffsetsResponse(error=error, results=None if error else request.offsets))

        at = self._groups.coordinator_of(request.group)
        if isinstance(at, pb.Error) or not at.is_share_group(request.group) or request.HasField("transaction"):
            self._groups.commit_offsets(request, reply)
            return
        offsets: dict[str, dict[int, int]] = {}
        for one in request.offsets:
            place = one.partition
            catalogue = self._catalogue
            topic = catalogue.topic_by_id(place.topic_id) if place.topic_id else catalogue.topic(place.topic)
            if topic is None:
                done(catalogue.no_topic(place.topic))
                return
            if one.offset < 0 or place.partition >= len(topic.partitions):
                message = f"topic {topic.name!r} has no offset {one.offset} in partition {place.partition}"
                done(make_error(pb.INVALID_REQUEST, message, hint=f"see quorumlog topic describe {topic.name}"))
                return
            offsets.setdefault(topic.name, {})[place.partition] = one.offset
        self.reset(at, request.group, offsets, user, done)

    def forget(self, at: KafkaCoordinator, group: str, topics: Collection[str], done: Done) -> None:
        """Delete an empty group's queues on these topics."""
        self._while_empty(at, group, partial(self._delete_queues, group, topics), done)

    def delete_group(self, request: pb.DeleteGroupRequest, reply: Callable[[pb.DeleteGroupResponse], None]) -> None:
        """Delete an empty group of any type, and a share group's queues."""
        at = self._groups.coordinator_of(request.group)
        if isinstance(at, pb.Error) or not at.is_share_group(request.group):
            self._groups.delete_group(request, reply)
        else:
            delete = partial(self._delete_with_queues, request)
            self._while_empty(at, request.group, delete, lambda error: reply(pb.DeleteGroupResponse(error=error)))

    async def delete_offsets(self, request: pb.DeleteOffsetsRequest) -> pb.DeleteGroupResponse:
        """Delete the position of a group of any type in one topic."""
        await self._context.metadata.current()
        at = self._groups.coordinator_of(request.group)
        if isinstance(at, pb.Error):
            raise Refused(at)
        if not at.is_share_group(request.group):
            check(await tasks.Callback[pb.Error | None](partial(at.delete_offsets, request)))
        elif any(queue.topic == request.topic for queue in shares.all_queues(self._catalogue, request.group)):
            check(await tasks.Callback[pb.Error | None](partial(self.forget, at, request.group, [request.topic])))
        else:
            raise Refused(no_position(request.group, request.topic))
        return pb.DeleteGroupResponse()

    async def _delete_with_queues(self, request: pb.DeleteGroupRequest) -> None:
        await self._delete_queues(request.group, None)
        deletion = tasks.Callback[pb.DeleteGroupResponse](partial(self._groups.delete_group, request))
        check((await tasks.uninterrupted(deletion)).error)

    async def _delete_queues(self, group: str, topics: Collection[str] | None) -> None:
        for queue in shares.all_queues(self._catalogue, group):
            if topics is None or queue.topic in topics:
                request = pb.DeleteQueueRequest(name=queue.name, queue_id=queue.queue_id)
                await self._change(request, done_before=pb.UNKNOWN_QUEUE)

    def _while_empty(
        self,
        at: KafkaCoordinator,
        group: str,
        action: Callable[[], Awaitable[None]],
        done: Done,
        *,
        is_reset: bool = False,
    ) -> None:
        async def run() -> None:
            check(await tasks.Callback(partial(at.ensure_empty_share_group, group, is_reset=is_reset)))
            await self._context.metadata.current()
            await action()

        def reopen(error: pb.Error | None) -> None:
            self._closed.remove(group)
            done(error)

        if (occupied := at.refuse_unless_empty(group)) is not None:
            done(occupied)
        elif group in self._closed or group in self._creating:
            done(make_error(pb.NOT_YET_AVAILABLE, f"another change of group {group!r} is under way"))
        else:
            self._closed.add(group)
            self._run(run(), reopen)

    @override
    def on_leader(self, leader: LeaderTerm) -> None:
        """Check the share groups of a new coordinator."""
        if leader.replica.descriptor.topic == GROUPS_TOPIC:
            self._sweep_soon()

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """A queue may have been restored."""
        if any(queue.group_type == shares.SHARE for queue in change.queues):
            self._sweep_soon()

    def _sweep_soon(self) -> None:
        self._sweep_at = min(self._sweep_at, self._context.clock.now() + SWEEP_SOON_SECONDS)

    @override
    def tick(self, now: float) -> None:
        """End temporary groups, and create missing ones."""
        for name in self._temporary.ended(now):
            self._end_temporary(name)
        if now < self._sweep_at:
            return
        self._sweep_at = now + SWEEP_SECONDS
        self._refusals.clear()
        self.member_counts.sweep(now)
        if self._missing_groups():
            self._run(self._create_missing_groups(), lambda _: None)

    def _end_temporary(self, group: str) -> None:
        """Delete a group, or only its temporary queues if it has others. A failure is tried again."""

        async def end() -> None:
            queues = shares.all_queues(self._catalogue, group)
            if all(queue.temporary for queue in queues):
                await self._delete_with_queues(pb.DeleteGroupRequest(group=group))
            else:
                await self._delete_queues(group, [queue.topic for queue in queues if queue.temporary])

        at = self._groups.coordinator_of(group)
        if not isinstance(at, pb.Error):
            self._while_empty(at, group, end, lambda _: None)

    def _missing_groups(self) -> list[tuple[str, KafkaCoordinator]]:
        names = sorted({one.group for one in self._catalogue.queues.values() if one.group_type == shares.SHARE})
        found = ((name, self._groups.coordinator_of(name)) for name in names)
        return [(name, at) for name, at in found if not isinstance(at, pb.Error) and name not in at.state.groups]

    async def _create_missing_groups(self) -> None:
        await self._context.metadata.current()  # or a deleted group would come back
        for name, at in self._missing_groups():
            at.ensure_empty_share_group(name, lambda _: None)

    async def _change(self, request: Change, done_before: int = pb.OK) -> None:
        response = await tasks.uninterrupted(tasks.Callback[pb.QueueResponse](partial(self._admin.change, request)))
        if response.error.code != done_before:
            check(response.error)

    def _run(self, work: Awaitable[None], done: Done) -> None:
        async def run() -> None:
            try:
                await work
            except Refused as failed:
                done(failed.error)
            except Exception:
                done(make_error(pb.UNKNOWN, "internal error"))  # or the group would stay closed
                raise
            else:
                done(None)

        self._context.tasks.spawn(run())


def _queue_queries(queue: pb.Queue, partitions: Iterable[int]) -> dict[int, PositionQuery]:
    source = partial(pb.QueuePartition, queue=queue.name, queue_id=queue.queue_id)
    return {number: PositionQuery(queue=source(partition=number)) for number in partitions}
