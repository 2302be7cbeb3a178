"""The operations that clients can request of a node, whatever protocol they speak."""

import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from quorumlog.node.api.activity.connections import Connections
from quorumlog.node.api.activity.login_ids import LoginIds
from quorumlog.node.api.authentication import Authenticator
from quorumlog.node.api.authorization import Authorizer, owner_name
from quorumlog.node.api.context import MemoryPool, Permit, RequestContext, RequestRejected
from quorumlog.node.api.dead_letters import refuse_false_origin
from quorumlog.node.api.filtering import (
    filter_fetch,
    filter_list_offsets,
    filter_members,
    filter_metadata,
    filter_produce,
    filtered,
)
from quorumlog.node.api.host import ApiHost, Work, WorkMeter
from quorumlog.node.api.observer import Observer, count_refused_batch
from quorumlog.node.api.permits import RequestPermit
from quorumlog.node.api.refusals import RefusalLog, is_probe
from quorumlog.node.api.streams import COMMIT_WEIGHT, GroupSession, SubscribeStream
from quorumlog.node.api.tokens.logins import TokenLogins
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.groups import MemberStream
from quorumlog.node.broker.lookup.request import Lookup
from quorumlog.node.config.listeners import CLIENT_EXTERNAL
from quorumlog.node.metadata.features import MIGRATION_FIX
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

PROTOCOL_VERSION: Final = 1
FEATURES: Final = ("served-archives",)  # until 0.10
"""Unless Hello names it, a client of 0.8 leaves `local_only` and the like out of its requests."""
WHILE_MIGRATING: Final = frozenset({"hello", "who_am_i", "metadata", "add_node", "recover"})
"""What an operator needs while a migration waits: to examine the cluster, name new addresses, recover `__cluster`."""


type Reply[T] = Callable[[T], None]
type Cancel = Callable[[], None]


def still_starting(host: ApiHost) -> pb.Error:
    """The answer to every request while the node starts."""
    return make_error(pb.STARTING, f"node {host.node_id} is still opening its database")


class ClientApi:
    """Each method runs on the event loop and never blocks; `reply` may run before it returns.

    A method raises RequestRejected, and does not reply, if the node is not ready or the caller not authorized.
    Topic changes work on any node; with `forward=False` a node that does not lead `__cluster` answers NOT_LEADER.
    """

    def __init__(
        self,
        host: ApiHost,
        *,
        authorizer: Authorizer | None = None,
        memory_bytes: int = sys.maxsize,
        meter: WorkMeter | None = None,
    ) -> None:
        self.host = host
        self.pool = MemoryPool(memory_bytes)
        """All client listeners reserve from it."""
        self.connections = Connections(self.pool)
        self.refusals = RefusalLog()
        self.observer: Observer | None = None
        self.access = authorizer or Authorizer()
        self.access.login_listeners.append(lambda: self.connections.forget_grpc(self.access.has_ended))
        self.login_ids = LoginIds(self.access)
        self.logins = Authenticator(host, self.access)
        self.tokens = TokenLogins(host, self.access)
        self._meter = meter

    def authorize(self, context: RequestContext, operation: str, *names: str) -> None:
        """Check an operation that an uninitialized node serves too."""
        self.access.check(context, operation, *names)
        if self.host.starting:
            raise RequestRejected(still_starting(self.host))

    def admit(self, context: RequestContext, operation: str, *names: str) -> Broker:
        """Check an operation that needs a cluster member. A removed node would serve stale metadata for ever."""
        self.authorize(context, operation, *names)
        if (broker := self.host.broker) is None:
            raise RequestRejected(make_error(pb.NOT_FOUNDED, f"node {self.host.node_id} belongs to no cluster yet"))
        if (reason := self.host.expelled) is not None:
            raise RequestRejected(make_error(pb.NOT_A_MEMBER, reason))
        catalogue = broker.catalogue
        # `is_migrating`, inlined because every request passes here.
        if catalogue.feature_level < catalogue.level_required and operation not in WHILE_MIGRATING:
            message = f"node {self.host.node_id} waits for the cluster's data to be migrated"
            raise RequestRejected(make_error(pb.STARTING, message, hint=MIGRATION_FIX))
        return broker

    def admit_with_metadata(self, context: RequestContext, operation: str) -> Broker:
        """Like `admit`, for a protocol whose clients would take empty cluster metadata for the truth."""
        broker = self.admit(context, operation)
        if not broker.catalogue.cluster_id:
            raise RequestRejected(make_error(pb.NOT_YET_AVAILABLE, f"node {self.host.node_id} has no metadata yet"))
        return broker

    def count_bug(self) -> None:
        """A listener has caught an unexpected exception that a request raised at once."""
        if (broker := self.host.broker) is not None:
            broker.timers.containment.count += 1

    def working(self, context: RequestContext, permit: Permit | None = None, weight: float = 1.0) -> Work[None]:
        """Account the enclosed time to the caller's connection, then wake the broker.

        The caller owns the work that is deferred meanwhile. What is raised at once is left to its listener.
        """
        return Work(self.host, self._meter, context, permit, weight, target=None)

    def serving(self, context: RequestContext, operation: str, *names: str) -> Work[Broker]:
        """What encloses each call of a handler. `names` are the resources that its rule applies to.

        This check, and those made within, form the request's permit, which follows it through every wait.
        """
        broker = self.admit(context, operation, *names)
        permit = RequestPermit(self.access, context)
        permit.add(operation, names)
        weight = COMMIT_WEIGHT if operation == "commit_offsets" else 1.0
        return Work(self.host, self._meter, context, permit, weight, target=broker)

    def when_current[T](
        self,
        context: RequestContext,
        operation: str,
        response_type: Callable[..., T],
        handler: Callable[[Broker], Awaitable[T]],
        reply: Reply[T],
    ) -> None:
        """Check `operation` only once the metadata has caught up, then run `handler`. A rejection is replied too."""

        async def run(broker: Broker) -> T:
            await broker.context.metadata.current()
            return await handler(self.admit(context, operation))

        try:
            with self.serving(context, "metadata") as broker:
                broker.answer(response_type, run(broker), reply)
        except RequestRejected as rejected:
            reply(response_type(error=rejected.error))

    def hello(self, context: RequestContext, request: pb.HelloRequest) -> pb.HelloResponse:
        """Check the client's protocol version and cluster id. A client that is new here also learns the nodes."""
        cluster_id = self.admit(context, "hello").founding.cluster_id
        node_id = self.host.node_id
        if not 0 < request.protocol_version <= PROTOCOL_VERSION:
            message = f"protocol version {request.protocol_version} is not supported, version {PROTOCOL_VERSION} is"
            raise RequestRejected(make_error(pb.UNSUPPORTED_VERSION, message))
        if request.cluster_id and request.cluster_id != cluster_id:
            message = f"node {node_id} belongs to cluster {cluster_id.hex()}, not {request.cluster_id.hex()}"
            raise RequestRejected(make_error(pb.WRONG_CLUSTER, message))
        response = pb.HelloResponse(
            protocol_version=PROTOCOL_VERSION,
            features=(*FEATURES, "external-port") if context.listener == CLIENT_EXTERNAL.name else FEATURES,
            cluster_id=cluster_id,
            node_id=node_id,
            version=self.host.version,
        )
        if not request.cluster_id and (context.principal or not self.access.needs_login):
            with suppress(RequestRejected):  # the client then asks, and learns why
                self.metadata(context, pb.MetadataRequest(no_topics=True), response.metadata.CopyFrom)
        return response

    def produce(
        self,
        context: RequestContext,
        request: pb.ProduceRequest,
        reply: Reply[pb.ProduceResult],
        *,
        validated: bool = False,
        any_start: bool = False,
    ) -> None:
        """Append batches. `reply` gets one result per batch, in any order.

        `validated` means that the listener has checked every record, and sealed the batches itself.
        `any_start` lets a producer that the partition does not know begin at any sequence.
        """
        with self.serving(context, "produce") as broker:
            if context.token is not None:
                self._record_schedule_owner(context, request)
            # Each batch keeps its share of the request's memory until it is answered, beyond the next request.
            reservation = context.reservation
            batches = len(request.batches)
            share_bytes = reservation.request_bytes // max(1, batches)
            reservation.request_bytes -= share_bytes * batches

            def release_and_reply(result: pb.ProduceResult) -> None:
                reservation.release(share_bytes)
                reply(result)

            answer: Reply[pb.ProduceResult] = release_and_reply
            if self.access.enabled and (errors := self.access.topic_errors(context, "produce", request.batches)):
                for error in errors.values():
                    count_refused_batch(self.observer, error.code)
                answer = filter_produce(request, errors, answer)
            for batch in request.batches[:]:  # a slice is faster than protobuf's iterator
                if batch.HasField("delayed"):
                    batch.delayed.sender = owner_name(context)
                    batch.delayed.sender_groups[:] = context.groups
                    if batch.delayed.HasField("schedule"):
                        self.access.audit_schedule(context, "put_schedule", batch, batch.delayed.schedule.name)
            check = None
            if self.access.enabled:
                check = partial(refuse_false_origin, self.access, context, broker.catalogue)
            broker.parts.producing.produce(request, answer, validated, check_headers=check, any_start=any_start)

    def _record_schedule_owner(self, context: RequestContext, request: pb.ProduceRequest) -> None:
        scheduled = [batch for batch in request.batches if batch.delayed.HasField("schedule")]
        if len(self.access.topic_errors(context, "produce", scheduled)) < len(scheduled):
            self.tokens.users.require(context)

    def fetch(self, context: RequestContext, request: pb.FetchRequest, reply: Reply[pb.FetchResponse]) -> Cancel:
        """Read records, with a long poll."""
        with self.serving(context, "fetch") as broker:
            reply = filter_fetch(self.access, context, request, reply)
            self.access.audit_browsing(context, "fetch", request.partitions)
            reply = reply if is_probe(request) else self.counted(reply)
            return broker.parts.fetching.fetch(request, reply, context.reservation)

    def subscribe(self, context: RequestContext, send: Reply[pb.FetchResponse]) -> SubscribeStream:
        """Open a stream of records."""
        handler = self.admit(context, "subscribe").parts.subscribing
        return SubscribeStream(handler, partial(self.working, context), self.counted(send), self.access, context)

    def counted(self, send: Reply[pb.FetchResponse]) -> Reply[pb.FetchResponse]:
        """Wrap `send` to report the records to the observer."""
        if (observer := self.observer) is None:
            return send

        def count_and_send(response: pb.FetchResponse) -> None:
            observer.on_fetched(response)
            send(response)

        return count_and_send

    def list_offsets(
        self, context: RequestContext, request: pb.ListOffsetsRequest, reply: Reply[pb.ListOffsetsResponse]
    ) -> None:
        """The earliest or latest offset, or the first at a time."""
        with self.serving(context, "list_offsets") as broker:
            reply = filter_list_offsets(self.access, context, request, reply)
            broker.parts.offsets.list_offsets(request, reply, context.reservation)

    def lookup(self, context: RequestContext, request: pb.LookupRequest, reply: Reply[pb.LookupResponse]) -> Cancel:
        """The latest records of keys in a partition of a compacted topic."""

        def answer(response: pb.LookupResponse) -> None:
            reply(pb.LookupResponse(error=error) if (error := permit.refusal()) else response)

        with self.serving(context, "lookup") as broker:
            permit = self.access.permit
            self.access.check_topics(context, "lookup", [request])
            self.access.audit_browsing(context, "lookup", [request])
            lookup = Lookup(broker.context, broker.parts.indexer, request, answer, context.reservation)
            lookup.start()
            return lookup.cancel

    def group_session(
        self, context: RequestContext, send: Reply[pb.GroupResponse], close: Callable[[], None]
    ) -> GroupSession:
        """Open the stream of a consumer group member. `close` is called when the node ends it."""
        handler = self.admit(context, "group_session").parts.groups
        return GroupSession(handler, partial(self.working, context), MemberStream(send, close), self.access, context)

    def metadata(self, context: RequestContext, request: pb.MetadataRequest, reply: Reply[pb.MetadataResponse]) -> None:
        """Topics and their leaders."""
        with self.serving(context, "metadata") as broker:
            reply = filter_metadata(self.access, context, request, reply)
            broker.answer(pb.MetadataResponse, broker.parts.admin.metadata(request), reply)

    def init_producer(
        self, context: RequestContext, request: pb.InitProducerRequest, reply: Reply[pb.InitProducerResponse]
    ) -> None:
        """Allocate a producer id."""
        with self.serving(context, "init_producer") as broker:
            broker.context.producer_ids.init_producer(reply)

    def create_topic(
        self,
        context: RequestContext,
        request: pb.CreateTopicRequest,
        reply: Reply[pb.CreateTopicResponse],
        *,
        forward: bool = True,
    ) -> None:
        """Create a topic."""
        with self.serving(context, "create_topic", request.name) as broker:
            (broker.parts.forwarder if forward else broker.parts.admin).create_topic(request, reply)

    def alter_topic(
        self,
        context: RequestContext,
        request: pb.AlterTopicRequest,
        reply: Reply[pb.AlterTopicResponse],
        *,
        forward: bool = True,
    ) -> None:
        """Change a topic's configs."""
        with self.serving(context, "alter_topic", request.name) as broker:
            (broker.parts.forwarder if forward else broker.parts.admin).alter_topic(request, reply)

    def delete_topic(
        self,
        context: RequestContext,
        request: pb.DeleteTopicRequest,
        reply: Reply[pb.DeleteTopicResponse],
        *,
        forward: bool = True,
    ) -> None:
        """Delete a topic."""
        with self.serving(context, "delete_topic", request.name) as broker:
            (broker.parts.forwarder if forward else broker.parts.admin).delete_topic(request, reply)

    def add_partitions(
        self,
        context: RequestContext,
        request: pb.AddPartitionsRequest,
        reply: Reply[pb.AddPartitionsResponse],
        *,
        forward: bool = True,
    ) -> None:
        """Raise a topic's partition count."""
        with self.serving(context, "add_partitions", request.name) as broker:
            (broker.parts.forwarder if forward else broker.parts.admin).add_partitions(request, reply)

    def delete_records(
        self,
        context: RequestContext,
        request: pb.DeleteRecordsRequest,
        reply: Reply[pb.DeleteRecordsResponse],
        *,
        keep_compacted: bool = False,
    ) -> None:
        """Delete a partition's records below an offset. `keep_compacted` refuses a topic that is only compacted."""
        with self.serving(context, "delete_records") as broker:
            self.access.check_topics(context, "delete_records", [request])
            topic = broker.catalogue.topic_by_id(request.topic_id)
            self.access.check(context, "delete_records", topic.name if topic else request.topic)  # for the audit log
            deletion = broker.parts.record_deletion.delete(request, keep_compacted=keep_compacted)
            broker.answer(pb.DeleteRecordsResponse, deletion, reply)

    def upgrade_cluster(
        self, context: RequestContext, request: pb.UpgradeClusterRequest, reply: Reply[pb.UpgradeClusterResponse]
    ) -> None:
        """Raise the cluster's feature level."""
        with self.serving(context, "upgrade_cluster") as broker:
            broker.parts.upgrades.upgrade(request, reply)

    def sync_metadata(self, context: RequestContext, done: Reply[bool]) -> None:
        """Wait until this node's metadata has every committed change. `done` gets False if that cannot be confirmed."""
        with self.serving(context, "metadata") as broker:
            broker.answer(lambda error: False, broker.context.metadata.try_current(), done)

    def describe_topic(
        self, context: RequestContext, request: pb.DescribeTopicRequest, reply: Reply[pb.DescribeTopicResponse]
    ) -> None:
        """A topic with all its configs."""
        with self.serving(context, "describe_topic", request.name) as broker:
            broker.answer(pb.DescribeTopicResponse, broker.parts.admin.describe_topic(request), reply)

    def find_coordinator(
        self, context: RequestContext, request: pb.FindCoordinatorRequest, reply: Reply[pb.FindCoordinatorResponse]
    ) -> None:
        """The node that coordinates a consumer group or a transactional id."""
        with self.serving(context, "find_coordinator") as broker:
            if request.transactional_id:
                self.access.check(context, "find_transaction_coordinator", request.transactional_id)
                reply(broker.parts.transactions.find_coordinator(request.transactional_id))
            else:
                self.access.check(context, "find_coordinator", request.group)
                reply(broker.parts.groups.find_coordinator(request))

    def commit_offsets(
        self, context: RequestContext, request: pb.CommitOffsetsRequest, reply: Reply[pb.CommitOffsetsResponse]
    ) -> None:
        """Commit offsets without group membership or in a transaction, or reset a share group."""
        with self.serving(context, "commit_offsets", request.group) as broker:
            self.access.check_topics(context, "consume", (one.partition for one in request.offsets))
            broker.parts.share_groups.commit_offsets(request, self.access.maker(context), reply)

    def fetch_offsets(
        self, context: RequestContext, request: pb.FetchOffsetsRequest, reply: Reply[pb.FetchOffsetsResponse]
    ) -> None:
        """A group's committed offsets."""
        with self.serving(context, "fetch_offsets", request.group) as broker:
            self.access.check_topics(context, "metadata", request.partitions)
            if not request.partitions:
                for by_partition in "offsets", "starts":
                    reply = filtered(self.access, context, "metadata", by_partition, "partition.topic", reply)
            broker.answer(pb.FetchOffsetsResponse, Callback(partial(broker.parts.groups.fetch_offsets, request)), reply)

    def list_groups(
        self, context: RequestContext, request: pb.ListGroupsRequest, reply: Reply[pb.ListGroupsResponse]
    ) -> None:
        """The groups that this node coordinates."""
        with self.serving(context, "list_groups") as broker:
            self.access.check_topics(context, "metadata", [pb.TopicPartition(topic=one) for one in request.commits_in])
            reply = filtered(self.access, context, "list_groups", "groups", "group", reply)
            broker.parts.groups.list_groups(reply, request.commits_in)

    def describe_group(
        self, context: RequestContext, request: pb.DescribeGroupRequest, reply: Reply[pb.DescribeGroupResponse]
    ) -> None:
        """A group with its members."""
        with self.serving(context, "describe_group", request.group) as broker:
            reply = filter_members(self.access, context, reply)
            for by_partition in "offsets", "starts", "backlogs", "missed":
                reply = filtered(self.access, context, "metadata", by_partition, "partition.topic", reply)
            broker.answer(pb.DescribeGroupResponse, broker.parts.share_groups.describe_group(request), reply)

    def delete_group(
        self, context: RequestContext, request: pb.DeleteGroupRequest, reply: Reply[pb.DeleteGroupResponse]
    ) -> None:
        """Delete a group that has no members."""
        with self.serving(context, "delete_group", request.group) as broker:
            broker.parts.share_groups.delete_group(request, reply)

    def delete_offsets(
        self, context: RequestContext, request: pb.DeleteOffsetsRequest, reply: Reply[pb.DeleteGroupResponse]
    ) -> None:
        """Delete a group's position in one topic."""
        with self.serving(context, "delete_offsets", request.group) as broker:
            broker.answer(pb.DeleteGroupResponse, broker.parts.share_groups.delete_offsets(request), reply)

    def remove_node(
        self, context: RequestContext, request: pb.RemoveNodeRequest, reply: Reply[pb.RemoveNodeResponse]
    ) -> None:
        """Remove a node from the cluster."""
        with self.serving(context, "remove_node") as broker:
            broker.parts.members.remove_node(request, reply)

    def drain_node(
        self, context: RequestContext, request: pb.DrainNodeRequest, reply: Reply[pb.DrainNodeResponse]
    ) -> None:
        """Move all replicas off a node, or allow replicas there again."""
        with self.serving(context, "drain_node") as broker:
            broker.parts.members.drain_node(request, reply)

    def reassign(self, context: RequestContext, request: pb.ReassignRequest, reply: Reply[pb.ReassignResponse]) -> None:
        """Move partitions."""
        with self.serving(context, "reassign") as broker:
            broker.parts.members.reassign(request, reply)

    def transfer_leadership(
        self,
        context: RequestContext,
        request: pb.TransferLeadershipRequest,
        reply: Reply[pb.TransferLeadershipResponse],
    ) -> None:
        """Move a partition's leadership."""
        with self.serving(context, "transfer_leadership") as broker:
            broker.parts.leader_moves.move(request, reply)

    def recover(self, context: RequestContext, request: pb.RecoverRequest, reply: Reply[pb.RecoverResponse]) -> None:
        """Continue a Raft group without a quorum from this node's replica."""
        with self.serving(context, "recover") as broker:
            broker.parts.recovery.recover(request, reply)
