"""Kafka's group and offset operations."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from quorumlog.node.api.client_api import ClientApi, Reply
from quorumlog.node.api.context import AccessDenied, RequestContext
from quorumlog.node.api.discovery import live_endpoints
from quorumlog.node.api.fetch_session import PartitionKey
from quorumlog.node.broker.starts.service import Asker
from quorumlog.node.broker.starts.watches import KafkaClient
from quorumlog.node.groups.first_reads import FirstReads
from quorumlog.node.groups.group import Group
from quorumlog.node.groups.kafka.coordinator import KafkaCoordinator
from quorumlog.node.groups.kafka.errors import GroupError, group_error
from quorumlog.node.groups.kafka.messages import (
    BatchResult,
    Heartbeat,
    HeartbeatResult,
    Join,
    JoinResult,
    NamedPartition,
    Offset,
    OffsetsResult,
    Sender,
    Sync,
    SyncResult,
)
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.groups.topics import TopicDirectory
from quorumlog.node.groups.visibility import visible_group
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb


def watched_partitions(
    api: ClientApi, context: RequestContext, client_id: str, host: str
) -> dict[PartitionKey, FirstReads]:
    """The partitions in which this client may be a member that is about to begin, by topic id and by name."""
    watched: dict[PartitionKey, FirstReads] = {}
    if (broker := api.host.broker) is not None and broker.parts.start_watches.is_watching:
        client = KafkaClient(context.principal or "", client_id, host)
        for topic_id, name, number, reads in broker.parts.start_watches.watched(client):
            watched[topic_id, number] = reads
            watched[name, number] = reads
    return watched


@dataclass(frozen=True, slots=True)
class KafkaGroupsApi:
    """Group operations for one caller. The methods follow the rules of `ClientApi`."""

    api: ClientApi
    context: RequestContext

    def join(self, group: str, join: Join, reply: Reply[JoinResult]) -> None:
        """Join a classic group. Replies when all members have."""
        self._run(
            "join_group",
            group,
            reply,
            JoinResult,
            lambda at, now: at.join(group, replace(join, sees=self._sees), reply, now),
        )

    def sync(self, group: str, sync: Sync, reply: Reply[SyncResult]) -> None:
        """Get an assignment. Replies when the leader's is stored."""
        self._run(
            "sync_group",
            group,
            reply,
            SyncResult,
            lambda at, now: at.sync(group, replace(sync, sees=self._sees), reply, now),
        )

    def heartbeat(self, group: str, sender: Sender, reply: Reply[GroupError]) -> None:
        """Stay in a classic group."""
        self._run("heartbeat", group, reply, GroupError, lambda at, now: reply(at.heartbeat(group, sender, now)))

    def leave(self, group: str, leaving: Sequence[Sender], reply: Reply[BatchResult]) -> None:
        """Remove members."""
        self._run("leave_group", group, reply, BatchResult, lambda at, now: at.leave(group, leaving, reply, now))

    def consumer_heartbeat(self, group: str, beat: Heartbeat, reply: Reply[HeartbeatResult]) -> None:
        """Take part in a group by the consumer protocol."""

        def run(coordinator: KafkaCoordinator, now: float) -> None:
            topics = self.topics()

            def answer(result: HeartbeatResult) -> None:
                if result.assignment and self.api.access.enabled:  # a permission may have been revoked since
                    named = ((one, topics.by_id(one.topic_id)) for one in result.assignment)
                    result = replace(
                        result, assignment=[one for one, topic in named if topic and self._sees(topic.name)]
                    )
                reply(result)

            checked = replace(beat, sees=self._sees) if self.api.access.enabled else beat
            coordinator.consumer_heartbeat(group, checked, self._owned(answer), now)

        self._run("heartbeat", group, reply, HeartbeatResult, run, described=beat.topic_names or ())

    def _owned[T](self, callback: Reply[T]) -> Reply[T]:
        """For a callback that the coordinator keeps, so that an exception in it costs only this request."""
        assert self.api.host.broker is not None
        return self.api.host.broker.context.containment.bind(callback)

    def _sees(self, topic: str) -> bool:
        return self.api.access.allows(self.context, "metadata", topic)

    def commit_offsets(
        self,
        group: str,
        sender: Sender,
        offsets: Sequence[Offset],
        reply: Reply[BatchResult],
        transaction: pb.ProducerIdentity | None = None,
    ) -> None:
        """Commit, with or without membership."""
        self._run(
            "commit_offsets",
            group,
            reply,
            BatchResult,
            lambda at, now: at.offset_commit(group, sender, offsets, reply, now, transaction),
            consumed=(one.topic for one in offsets),
        )

    def fetch_offsets(
        self,
        group: str,
        wanted: Sequence[NamedPartition] | None,
        reply: Reply[OffsetsResult],
        client_id: str = "",
        host: str = "",
        is_connected: Callable[[], bool] = lambda: False,
    ) -> None:
        """Commits, and starts where there are none; None asks for all commits. The other arguments tell who asks."""

        def fetch(at: KafkaCoordinator, now: float) -> None:
            assert self.api.host.broker is not None
            may_read = partial(self.api.access.allows, self.context, "consume")
            asker = Asker(KafkaClient(self.context.principal or "", client_id, host), is_connected, may_read)
            go_on = self._owned(partial(at.offset_fetch, group, wanted, self._owned(answer)))
            self.api.host.broker.parts.starts.before_offset_fetch(at, group, wanted or (), asker, go_on)

        def answer(result: OffsetsResult) -> None:
            reply(replace(result, offsets=[one for one in result.offsets if self._sees(one.topic)]))

        self._run(
            "fetch_offsets",
            group,
            reply,
            OffsetsResult,
            fetch,
            described=(topic for topic, _ in wanted or ()),
            reads=True,
        )

    def delete_offsets(self, group: str, named: Sequence[NamedPartition], reply: Reply[BatchResult]) -> None:
        """Remove committed offsets."""
        self._run(
            "delete_offsets",
            group,
            reply,
            BatchResult,
            lambda at, _: at.offset_delete(group, named, reply),
            reads=True,
            consumed=(topic for topic, _ in named),
        )

    def delete(self, group: str, reply: Reply[GroupError]) -> None:
        """Delete a group that has no members."""
        share_groups = self.api.admit(self.context, "kafka_request").parts.share_groups

        def delete(at: KafkaCoordinator, now: float) -> None:
            if at.is_share_group(group):
                share_groups.delete_group(pb.DeleteGroupRequest(group=group), lambda one: reply(group_error(one.error)))
            else:
                at.delete(group, reply)

        self._run("delete_group", group, reply, GroupError, delete)

    def describe(self, group: str, reply: Reply[Group | GroupError]) -> None:
        """A group's state, which the caller must not change."""

        topics = self.topics()

        def answer(coordinator: KafkaCoordinator, now: float) -> None:
            if (found := coordinator.state.groups.get(group)) is None:
                reply(GroupError.GROUP_ID_NOT_FOUND)
            else:
                reply(visible_group(found, topics, self._sees) if self.api.access.enabled else found)

        self._run("describe_group", group, reply, GroupError, answer, reads=True)

    def topics(self) -> TopicDirectory:
        """Names the topic ids in a group's state."""
        return self.api.admit(self.context, "describe_group").parts.groups.topics

    def list_groups(self, reply: Reply[list[Group] | None]) -> None:
        """This node's share of the groups, as in `describe`. See `Listings.collect`."""

        def answer(states: list[GroupsState] | None) -> None:
            groups = (one for state in states or () for one in state.groups.values())
            visible = partial(self.api.access.allows, self.context, "list_groups")
            reply(None if states is None else [one for one in groups if visible(one.name)])

        with self.api.serving(self.context, "list_groups") as broker:
            asked = partial(live_endpoints, self.api, self.context)
            broker.answer(lambda error: None, broker.parts.listings.collect(GROUPS_TOPIC, GroupsState, asked), answer)

    def _run[T](
        self,
        operation: str,
        group: str,
        reply: Reply[T],
        failure: Callable[[GroupError], T],
        action: Callable[[KafkaCoordinator, float], None],
        *,
        reads: bool = False,
        consumed: Iterable[str] = (),
        described: Iterable[str] = (),
    ) -> None:
        with self.api.serving(self.context, operation) as broker:
            code = GroupError.GROUP_AUTHORIZATION_FAILED
            try:
                self.api.access.check(self.context, operation, group)
                code = GroupError.TOPIC_AUTHORIZATION_FAILED
                self.api.access.check(self.context, "consume", *consumed)
                self.api.access.check(self.context, "metadata", *described)
            except AccessDenied:
                reply(failure(code))
                return

            def found(coordinator: KafkaCoordinator | pb.Error) -> None:
                if isinstance(coordinator, pb.Error) or (reads and not coordinator.is_leading):
                    reply(failure(GroupError.NOT_COORDINATOR))  # after a lost permission, the retry gets the exact code
                elif not coordinator.is_valid_id(group):
                    reply(failure(GroupError.INVALID_GROUP_ID))
                elif reads:
                    action(coordinator, broker.clock.now())
                else:
                    broker.parts.groups.change(coordinator, partial(action, coordinator, broker.clock.now()))

            if reads:
                broker.answer(lambda error: error, Callback(partial(broker.parts.groups.confirm, group)), found)
            else:
                found(broker.parts.groups.coordinator_of(group))
