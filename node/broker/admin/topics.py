"""Admin and metadata requests: decided by the leader of `__cluster`, answered by any node where it can."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar

from quorumlog.node.broker.core.cluster.metadata_group import Outcome
from quorumlog.node.broker.core.cluster.serial_queue import SerialQueue
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.groups.freshness import once_certain
from quorumlog.node.metadata import decisions
from quorumlog.node.metadata.catalogue import CatalogueChange
from quorumlog.node.metadata.configs import describe_configs
from quorumlog.node.metadata.teams import Use, refuse_team_growth
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID, Node, Topic
from quorumlog.proto import client_pb2, internal_pb2
from quorumlog.proto.quotas import PARTITIONS

_Placed = TypeVar("_Placed", bound=internal_pb2.CreateTopic | internal_pb2.AddPartitions)


class AdminHandler:
    """Topics and their metadata."""

    def __init__(self, context: BrokerContext) -> None:
        self._router = context.router
        self._catalogue = context.router.catalogue
        self._cluster = context.cluster
        self._health = context.health
        self._clock = context.clock
        self._rng = context.rng
        self._registry = context.registry
        self._turns = SerialQueue(lambda: context.cluster.takes_requests)
        """Of all decisions on one version of the catalogue only the first is applied, and the rest made again."""

    # ------------------------------------------------------------------------------------------------------ metadata

    def metadata(
        self, request: client_pb2.MetadataRequest, reply: Callable[[client_pb2.MetadataResponse], None]
    ) -> None:
        """Answer from the catalogue here; a name that is not in it is looked for again once it has caught up."""
        known = all(self._catalogue.topic(name) is not None for name in request.topics)
        once_certain(
            known, self._cluster.catch_up, lambda up_to_date: reply(self._metadata(request, up_to_date=up_to_date))
        )

    def _metadata(self, request: client_pb2.MetadataRequest, *, up_to_date: bool) -> client_pb2.MetadataResponse:
        response = client_pb2.MetadataResponse(
            cluster_id=self._catalogue.cluster_id,
            cluster_leader=self._router.leader_of(CLUSTER_GROUP_ID),
            catalogue_version=self._catalogue.catalogue_version,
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

    def node_info(self, node: Node) -> client_pb2.NodeInfo:
        """A node as clients see it."""
        return client_pb2.NodeInfo(
            node_id=node.node_id,
            address=node.client_address,
            host=node.host,
            rack=node.rack,
            up=self._router.is_alive(node.node_id),
            endpoints=dict(node.endpoints),
            draining=node.node_id in self._catalogue.draining,
        )

    def topic_metadata(self, topic: Topic) -> client_pb2.TopicMetadata:
        """A topic with the leaders this node knows of."""
        metadata = client_pb2.TopicMetadata(name=topic.name, topic_id=topic.topic_id, configs=dict(topic.configs))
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
        request: client_pb2.CreateTopicRequest,
        reply: Callable[[client_pb2.CreateTopicResponse], None],
        topic_id: bytes = b"",
    ) -> None:
        """Create a topic. A request that comes with its own `topic_id` is safe to repeat."""
        self._turns.take(partial(self._create_topic, topic_id=topic_id), request, reply)

    def _create_topic(
        self,
        request: client_pb2.CreateTopicRequest,
        reply: Callable[[client_pb2.CreateTopicResponse], None],
        topic_id: bytes = b"",
    ) -> None:
        if not self._cluster.takes_requests:
            reply(client_pb2.CreateTopicResponse(error=self._cluster.not_leader()))
            return
        if (created := self._catalogue.topic_by_id(topic_id)) is not None:
            reply(client_pb2.CreateTopicResponse(topic=self.topic_metadata(created)))
            return
        decision = self.place_topic(request)
        if not isinstance(decision, client_pb2.Error):
            added = Use(PARTITIONS, len(decision.placements), decision.name)
            decision = refuse_team_growth(self._catalogue, added) or decision
        if isinstance(decision, client_pb2.Error):
            self._cluster.refuse(decision, lambda error: reply(client_pb2.CreateTopicResponse(error=error)))
            return
        if request.validate_only:
            reply(client_pb2.CreateTopicResponse(topic=_preview(decision)))
            return
        decision.topic_id = topic_id or decision.topic_id
        self._propose_topic(
            internal_pb2.ClusterCommand(create_topic=decision),
            decide_again=lambda: self._create_topic(request, reply, topic_id),
            reply=lambda topic, error: reply(client_pb2.CreateTopicResponse(topic=topic, error=error)),
        )

    def add_partitions(
        self, request: client_pb2.AddPartitionsRequest, reply: Callable[[client_pb2.AddPartitionsResponse], None]
    ) -> None:
        """Raise a topic's partition count."""
        self._turns.take(self._add_partitions, request, reply)

    def _add_partitions(
        self, request: client_pb2.AddPartitionsRequest, reply: Callable[[client_pb2.AddPartitionsResponse], None]
    ) -> None:
        if not self._cluster.takes_requests:
            reply(client_pb2.AddPartitionsResponse(error=self._cluster.not_leader()))
            return
        decision = self._place(partial(decisions.add_partitions, self._catalogue, request, rng=self._rng))
        if isinstance(decision, client_pb2.Error):
            self._cluster.refuse(decision, lambda error: reply(client_pb2.AddPartitionsResponse(error=error)))
            return
        if request.validate_only or not decision.placements:
            preview = self.topic_metadata(self._catalogue.topics[decision.name])
            for placement in decision.placements:
                preview.partitions.add(partition=len(preview.partitions), replicas=placement.replicas)
            reply(client_pb2.AddPartitionsResponse(topic=preview))
            return
        self._propose_topic(
            internal_pb2.ClusterCommand(add_partitions=decision),
            decide_again=lambda: self._add_partitions(request, reply),
            reply=lambda topic, error: reply(client_pb2.AddPartitionsResponse(topic=topic, error=error)),
        )

    def place_topic(self, request: client_pb2.CreateTopicRequest) -> internal_pb2.CreateTopic | client_pb2.Error:
        """Decide on a new topic. Only on the leader of `__cluster`."""
        decide = partial(decisions.create_topic, self._catalogue, request, rng=self._rng, now_ms=self._clock.wall_ms())
        return self._place(decide)

    def _place(self, decide: Callable[..., _Placed | client_pb2.Error]) -> _Placed | client_pb2.Error:
        decision = decide(unfit=self._health.unfit())
        if not isinstance(decision, client_pb2.Error) and not self._can_elect(decision):
            # A node that may only be restarting gets its share, but not where the topic would depend on its return.
            decision = decide(unfit=self._health.unfit() | self._health.silent())
        return decision

    def _propose_topic(
        self,
        command: internal_pb2.ClusterCommand,
        *,
        decide_again: Callable[[], None],
        reply: Callable[[client_pb2.TopicMetadata | None, client_pb2.Error | None], None],
    ) -> None:
        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, CatalogueChange):
                assert outcome.topic is not None
                reply(self.topic_metadata(outcome.topic), None)
            elif outcome.code == client_pb2.NOT_YET_AVAILABLE:
                decide_again()  # the catalogue moved on meanwhile
            else:
                reply(None, outcome)

        self._cluster.propose(command, on_outcome)

    def _can_elect(self, topic: internal_pb2.CreateTopic | internal_pb2.AddPartitions) -> bool:
        """Whether of each partition a majority is on nodes that are heard of."""
        silent = self._health.silent()
        return all(2 * len(silent.intersection(one.replicas)) < len(one.replicas) for one in topic.placements)

    def alter_topic(
        self, request: client_pb2.AlterTopicRequest, reply: Callable[[client_pb2.AlterTopicResponse], None]
    ) -> None:
        """Change a topic's configs."""
        self._turns.take(self._alter_topic, request, reply)

    def _alter_topic(
        self, request: client_pb2.AlterTopicRequest, reply: Callable[[client_pb2.AlterTopicResponse], None]
    ) -> None:
        if not self._cluster.takes_requests:
            reply(client_pb2.AlterTopicResponse(error=self._cluster.not_leader()))
            return
        decision = decisions.alter_topic(self._catalogue, request)
        if isinstance(decision, client_pb2.Error):
            self._cluster.refuse(decision, lambda error: reply(client_pb2.AlterTopicResponse(error=error)))
            return
        if request.validate_only:
            preview = client_pb2.TopicMetadata(name=decision.name, topic_id=decision.topic_id, configs=decision.configs)
            preview.partitions.extend(self.topic_metadata(self._catalogue.topics[decision.name]).partitions)
            reply(client_pb2.AlterTopicResponse(topic=preview))
            return
        self._propose_topic(
            internal_pb2.ClusterCommand(alter_topic=decision),
            decide_again=lambda: self._alter_topic(request, reply),
            reply=lambda topic, error: reply(client_pb2.AlterTopicResponse(topic=topic, error=error)),
        )

    def delete_topic(
        self, request: client_pb2.DeleteTopicRequest, reply: Callable[[client_pb2.DeleteTopicResponse], None]
    ) -> None:
        """Delete a topic and, by and by, its space on every node."""
        if not self._cluster.takes_requests:
            reply(client_pb2.DeleteTopicResponse(error=self._cluster.not_leader()))
            return
        decision = decisions.delete_topic(self._catalogue, request)
        if isinstance(decision, client_pb2.Error):
            self._cluster.refuse(decision, lambda error: reply(client_pb2.DeleteTopicResponse(error=error)))
            return

        def on_outcome(outcome: Outcome) -> None:
            error = outcome if isinstance(outcome, client_pb2.Error) else None
            reply(client_pb2.DeleteTopicResponse(error=error))

        def propose(refusal: client_pb2.Error | None) -> None:
            if refusal is None and self._cluster.takes_requests:
                self._cluster.propose(internal_pb2.ClusterCommand(delete_topic=decision), on_outcome)
            else:
                on_outcome(refusal or self._cluster.not_leader())

        self._registry.before_queue_deletion(self._catalogue.queues_of(decision.topic_id), propose)

    def describe_topic(
        self, request: client_pb2.DescribeTopicRequest, reply: Callable[[client_pb2.DescribeTopicResponse], None]
    ) -> None:
        """A topic with every config there is."""

        def answer(up_to_date: bool) -> None:
            topic = self._catalogue.topic(request.name)
            if topic is None:
                error = self._router.no_topic(b"", request.name, up_to_date=up_to_date)
                reply(client_pb2.DescribeTopicResponse(error=error))
            else:
                configs = describe_configs(topic.configs)
                reply(client_pb2.DescribeTopicResponse(topic=self.topic_metadata(topic), configs=configs))

        once_certain(self._catalogue.topic(request.name) is not None, self._cluster.catch_up, answer)


def _preview(decision: internal_pb2.CreateTopic) -> client_pb2.TopicMetadata:
    configs: Mapping[str, str] = decision.configs
    preview = client_pb2.TopicMetadata(name=decision.name, configs=dict(configs))
    for number, placement in enumerate(decision.placements):
        preview.partitions.add(partition=number, replicas=placement.replicas)
    return preview
