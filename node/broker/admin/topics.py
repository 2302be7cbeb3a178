"""Admin and metadata requests: decided by the leader of `__cluster`, answered by any node where it can."""

from collections.abc import Callable, Collection, Mapping, Sequence
from copy import copy
from functools import partial
from typing import Final

from quorumlog.common.findings import nodes_named
from quorumlog.common.findings.archives import ARCHIVE_ID
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.metadata import decisions
from quorumlog.node.metadata.changes import Decision
from quorumlog.node.metadata.configs import describe_configs
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.key_placement import binds_keys
from quorumlog.node.metadata.mirrors import alter_mirrored, refuse_more_partitions
from quorumlog.node.metadata.teams import Use, refuse_team_growth
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID, RegisteredNode, Topic
from quorumlog.node.util.tasks import Callback, Refused, uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ClusterCommand
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.proto.quotas import PARTITIONS

CURRENT_SECONDS: Final = 0.5
"""How long a request for current metadata waits for the leader. After that the answer is marked as stale."""


class AdminHandler:
    """Topics and their metadata."""

    def __init__(self, context: BrokerContext) -> None:
        self._router = context.router
        self._catalogue = context.router.catalogue
        self._current = context.metadata
        self._contact = context.contact
        self._health = context.health
        self._clock = context.clock
        self._rng = context.rng
        self._changes = context.changes
        self._cluster = context.cluster
        self._registry = context.registry
        self._tasks = context.tasks
        self._archive_surveys = context.archive.surveys
        self._has_archive = context.archive.questions.has_reader

    # ------------------------------------------------------------------------------------------------------ metadata

    async def metadata(self, request: pb.MetadataRequest) -> pb.MetadataResponse:
        """Answer from the local metadata. An unknown topic is looked up again after the metadata has caught up."""
        known = all(self._catalogue.topic(name) is not None for name in request.topics)
        if request.no_topics and not request.current:
            up_to_date = True
        elif request.current and known and self._contact.is_current:
            up_to_date = await self._current.try_current(CURRENT_SECONDS)
        else:
            up_to_date = await self._is_certain(known)
        return self._metadata(request, up_to_date=up_to_date)

    async def _is_certain(self, known: bool) -> bool:
        """A node that has just started or come back first catches up, because a client may ignore `stale`."""
        waits = self._contact.is_settling and not self._contact.is_current
        return (known and not waits) or await self._current.try_current()

    def _metadata(self, request: pb.MetadataRequest, *, up_to_date: bool) -> pb.MetadataResponse:
        response = pb.MetadataResponse(
            cluster_id=self._catalogue.cluster_id,
            cluster_leader=self._router.leader_of(CLUSTER_GROUP_ID),
            catalogue_version=self._catalogue.catalogue_version,
            stale=not self._contact.is_current or (request.current and not up_to_date),
            has_schemas_topic=SCHEMAS_TOPIC in self._catalogue.topics,
            reads_archive_format_2=self._catalogue.feature_level >= FeatureLevel.ARCHIVE_FORMAT_2,  # until 0.10
        )
        response.nodes.extend(self.node_info(node) for _, node in sorted(self._catalogue.nodes.items()))
        if request.no_topics:
            return response
        names = list(dict.fromkeys(request.topics)) or sorted(
            name for name, topic in self._catalogue.topics.items() if not topic.internal
        )
        for name in names:
            topic = self._catalogue.topic(name)
            if topic is None:
                response.topics.add(name=name, error=self._router.no_topic(b"", name, up_to_date=up_to_date))
            else:
                response.topics.append(self.topic_metadata(topic))
        return response

    def node_info(self, node: RegisteredNode) -> pb.NodeInfo:
        """A node as clients see it."""
        return pb.NodeInfo(
            node_id=node.node_id,
            address=node.client_address,
            host=node.host,
            rack=node.rack,
            up=self._router.is_alive(node.node_id),
            endpoints=dict(node.endpoints),
            draining=node.node_id in self._catalogue.draining,
        )

    def topic_metadata(self, topic: Topic) -> pb.TopicMetadata:
        """A topic with the leaders this node knows of."""
        metadata = pb.TopicMetadata(
            name=topic.name,
            topic_id=topic.topic_id,
            configs=dict(topic.configs),
            created_at_ms=topic.created_at_ms,
            mirrored=topic.mirrored,
            has_ordered_queue=bool(self._queues_binding_keys(topic)),
        )
        for partition in topic.partitions:
            metadata.partitions.add(
                partition=partition.partition,
                leader=self._router.leader_of(partition.group_id),
                replicas=partition.replicas,
            )
        return metadata

    # -------------------------------------------------------------------------------------------------------- topics

    def create_topic(
        self,
        request: pb.CreateTopicRequest,
        reply: Callable[[pb.CreateTopicResponse], None],
        topic_id: bytes = b"",
    ) -> None:
        """Create a topic. A request that comes with its own `topic_id` is safe to repeat."""

        def decide(response: pb.CreateTopicResponse) -> Decision:
            if (created := self._catalogue.topic_by_id(topic_id)) is not None:
                response.topic.CopyFrom(self.topic_metadata(created))
                return None
            if isinstance(decision := self.place_topic(request), pb.Error):
                return decision
            decision.topic_id = topic_id or decision.topic_id
            response.topic.CopyFrom(_preview(decision))
            response.topic.topic_id = b"" if request.validate_only else decision.topic_id
            added = Use(PARTITIONS, len(decision.placements), decision.name)
            return refuse_team_growth(self._catalogue, added) or ClusterCommand(create_topic=decision)

        self._changes.answer(
            pb.CreateTopicResponse, decide, partial(self._with_leaders, reply), validate_only=request.validate_only
        )

    def add_partitions(
        self,
        request: pb.AddPartitionsRequest,
        reply: Callable[[pb.AddPartitionsResponse], None],
        *,
        by_mirror: bool = False,
    ) -> None:
        """Raise a topic's partition count. A mirror must follow its source, whatever its queues hold."""
        known = self._catalogue.topic(request.name)
        grows = known is not None and request.total > len(known.partitions)
        binding = self._queues_binding_keys(known) if known and grows and self._cluster.takes_requests else []

        def decide(response: pb.AddPartitionsResponse) -> Decision:
            decision = self._place(partial(decisions.add_partitions, self._catalogue, request, rng=self._rng))
            if isinstance(decision, pb.Error):
                return decision
            topic = self._catalogue.topics[decision.name]
            if decision.placements and not by_mirror and (refusal := refuse_more_partitions(topic)):
                return refusal
            if decision.placements and not by_mirror and self._queues_binding_keys(topic) != binding:
                return make_error(pb.NOT_YET_AVAILABLE, f"the queues of topic {topic.name!r} have just changed")
            response.topic.CopyFrom(self.topic_metadata(topic))
            for placement in decision.placements:
                response.topic.partitions.add(partition=len(response.topic.partitions), replicas=placement.replicas)
            return ClusterCommand(add_partitions=decision) if decision.placements else None

        def change(done: Callable[[pb.AddPartitionsResponse], None]) -> None:
            with_leaders = partial(self._with_leaders, done)
            self._changes.answer(pb.AddPartitionsResponse, decide, with_leaders, validate_only=request.validate_only)

        async def change_if_drained(topic: Topic) -> pb.AddPartitionsResponse:
            if refusal := await self._registry.before_more_partitions(topic, binding):
                raise Refused(refusal)
            return await uninterrupted(Callback[pb.AddPartitionsResponse](change))

        if known is not None and binding and not by_mirror:
            self._tasks.answer(pb.AddPartitionsResponse, change_if_drained(known), reply)
        else:
            change(reply)

    def _queues_binding_keys(self, topic: Topic) -> list[pb.Queue]:
        return [queue for queue in self._catalogue.queues_of(topic.topic_id) if binds_keys(queue.policy)]

    def _with_leaders[Grown: pb.CreateTopicResponse | pb.AddPartitionsResponse](
        self, reply: Callable[[Grown], None], response: Grown
    ) -> None:
        """New partitions may have elected their leaders since the decision."""
        if (topic := self._catalogue.topic_by_id(response.topic.topic_id)) is not None:
            for told, partition in zip(response.topic.partitions, topic.partitions, strict=False):
                if (leader := self._router.leader_of(partition.group_id)) is not None:
                    told.leader.CopyFrom(leader)
        reply(response)

    def place_topic(
        self, request: pb.CreateTopicRequest, replaces: bytes = b"", *, is_restored: bool = False
    ) -> internal_pb2.CreateTopic | pb.Error:
        """Decide on a new topic. Only on the leader of `__cluster`."""
        decide = partial(decisions.create_topic, self._catalogue, request, rng=self._rng, now_ms=self._clock.wall_ms())
        return self._place(partial(decide, replaces=replaces, is_restored=is_restored))

    def _place[Placed: internal_pb2.CreateTopic | internal_pb2.AddPartitions](
        self, decide: Callable[..., Placed | pb.Error]
    ) -> Placed | pb.Error:
        decision = decide(unfit=self._health.unfit())
        if not isinstance(decision, pb.Error) and not self._can_elect(decision):
            # A node that may only be restarting gets its share, but not where the topic would depend on its return.
            decision = decide(unfit=self._health.unfit() | self._health.silent())
        return decision

    def _can_elect(self, topic: internal_pb2.CreateTopic | internal_pb2.AddPartitions) -> bool:
        """Whether each partition has a majority of its replicas on live nodes."""
        silent = self._health.silent()
        return all(2 * len(silent.intersection(one.replicas)) < len(one.replicas) for one in topic.placements)

    def alter_topic(
        self,
        request: pb.AlterTopicRequest,
        reply: Callable[[pb.AlterTopicResponse], None],
        *,
        by_mirror: bool = False,
        overrides: Collection[str] | None = None,
    ) -> None:
        """Change a topic's configs. `overrides` has the names in a mirror's `--config`, if it tells them."""

        def decide(response: pb.AlterTopicResponse) -> Decision:
            if not isinstance(decision := decisions.alter_topic(self._catalogue, request), pb.Error):
                decision = alter_mirrored(self._catalogue, request, decision, by_mirror=by_mirror, overrides=overrides)
            if isinstance(decision, pb.Error):
                return decision
            response.topic.CopyFrom(self.topic_metadata(self._catalogue.topics[decision.name]))
            response.topic.configs.clear()
            response.topic.configs.update(decision.configs)
            return ClusterCommand(alter_topic=decision)

        def change(done: Callable[[pb.AlterTopicResponse], None]) -> None:
            self._changes.answer(pb.AlterTopicResponse, decide, done, validate_only=request.validate_only)

        async def change_if_all_read(archive_id: str) -> pb.AlterTopicResponse:
            if others := await self._archive_surveys.nodes_without(archive_id):
                message = f"archive {archive_id:.40} cannot be read by {nodes_named(others)}"
                hint = "start every node with the setting `archive` naming that archive's place; see quorumlog doctor"
                raise Refused(make_error(pb.INVALID_CONFIG, message, hint=hint))
            return await uninterrupted(Callback[pb.AlterTopicResponse](change))

        known = self._catalogue.topic(request.name)
        archive_id = request.set.get(ARCHIVE_ID, "").strip()
        if archive_id and (known is None or known.configs.get(ARCHIVE_ID) != archive_id):
            self._tasks.answer(pb.AlterTopicResponse, change_if_all_read(archive_id), reply)
        else:
            change(reply)

    def delete_topic(self, request: pb.DeleteTopicRequest, reply: Callable[[pb.DeleteTopicResponse], None]) -> None:
        """Delete a topic. Each node frees its disk space later."""

        def deletes() -> Sequence[pb.Queue]:
            if isinstance(decision := decisions.delete_topic(self._catalogue, wanted), pb.Error):
                return ()
            wanted.topic_id = decision.topic_id  # the name may be used again while dead letters are moved
            return self._catalogue.queues_of(decision.topic_id)

        def decide(_: object) -> Decision:
            decision = decisions.delete_topic(self._catalogue, wanted)
            return decision if isinstance(decision, pb.Error) else ClusterCommand(delete_topic=decision)

        wanted = copy(request)
        self._changes.answer(pb.DeleteTopicResponse, decide, reply, deletes=deletes)

    async def describe_topic(self, request: pb.DescribeTopicRequest) -> pb.DescribeTopicResponse:
        """A topic with every config there is."""
        up_to_date = await self._is_certain(self._catalogue.topic(request.name) is not None)
        if (topic := self._catalogue.topic(request.name)) is None:
            raise Refused(self._router.no_topic(b"", request.name, up_to_date=up_to_date))
        configs = describe_configs(topic.configs)
        stale = not self._contact.is_current
        return pb.DescribeTopicResponse(
            topic=self.topic_metadata(topic), configs=configs, stale=stale, node_has_archive=self._has_archive
        )


def _preview(decision: internal_pb2.CreateTopic) -> pb.TopicMetadata:
    configs: Mapping[str, str] = decision.configs
    preview = pb.TopicMetadata(name=decision.name, configs=dict(configs))
    for number, placement in enumerate(decision.placements):
        preview.partitions.add(partition=number, replicas=placement.replicas)
    return preview
