"""Requests with several items: the permitted ones are served, and the others get an error or are left out."""

from collections.abc import Callable, MutableSequence
from operator import attrgetter

from quorumlog.node.api.authorization import Authorizer
from quorumlog.node.api.context import RequestContext, RequestRejected
from quorumlog.proto import client_pb2 as pb

type Reply[T] = Callable[[T], None]


def keep[T](items: MutableSequence[T], wanted: Callable[[T], bool]) -> None:
    """Filter a repeated field in place."""
    for position in reversed(range(len(items))):
        if not wanted(items[position]):
            del items[position]


def filtered[T](
    access: Authorizer, context: RequestContext, operation: str, field: str, name: str, reply: Reply[T]
) -> Reply[T]:
    """Wrap `reply` to drop those items of the response's `field` on whose attribute `name` the operation is denied."""
    name_of = attrgetter(name)

    def answer(response: T) -> None:
        if access.enabled:
            keep(getattr(response, field), lambda item: access.allows(context, operation, name_of(item)))
        reply(response)

    return answer


def filter_members(
    access: Authorizer, context: RequestContext, reply: Reply[pb.DescribeGroupResponse]
) -> Reply[pb.DescribeGroupResponse]:
    """Wrap `reply` to drop the group's and its members' topics that the caller may not describe."""

    def answer(response: pb.DescribeGroupResponse) -> None:
        if access.enabled:
            keep(response.topics, lambda topic: access.allows(context, "metadata", topic))
        for member in response.members if access.enabled else ():
            keep(member.topics, lambda topic: access.allows(context, "metadata", topic))
            for partitions in member.owned, member.releasing:
                keep(partitions, lambda one: access.allows(context, "metadata", one.topic))
        reply(response)

    return answer


def filter_transactions(
    access: Authorizer, context: RequestContext, reply: Reply[pb.ListTransactionsResponse]
) -> Reply[pb.ListTransactionsResponse]:
    """Wrap `reply` to drop the transactions, and their topics and groups, that the caller may not describe."""

    def answer(response: pb.ListTransactionsResponse) -> None:
        for transaction in response.transactions if access.enabled else ():
            keep(transaction.partitions, lambda one: access.allows(context, "metadata", one.topic))
            keep(transaction.groups, lambda group: access.allows(context, "describe_group", group))
        reply(response)

    return filtered(access, context, "list_transactions", "transactions", "transactional_id", answer)


def filter_produce(
    request: pb.ProduceRequest, errors: dict[int, pb.Error], reply: Reply[pb.ProduceResult]
) -> Reply[pb.ProduceResult]:
    """Answer these batches and take them out of the request. Returns the reply for the others."""
    positions = [position for position in range(len(request.batches)) if position not in errors]
    for position, error in errors.items():
        reply(pb.ProduceResult(correlation_id=request.correlation_id, batch=position, error=error))
    for position in reversed(errors):
        del request.batches[position]

    def answer(result: pb.ProduceResult) -> None:
        result.batch = positions[result.batch]
        reply(result)

    return answer


def filter_fetch(
    access: Authorizer,
    context: RequestContext,
    request: pb.FetchRequest,
    reply: Reply[pb.FetchResponse],
    *,
    in_session: bool = False,
) -> Reply[pb.FetchResponse]:
    """Take refused partitions out of the request. The returned reply also checks what changed during a long poll."""
    generation = access.generation
    errors = access.topic_errors(context, "fetch", request.partitions)
    refused = [(at, _failed(pb.FetchedPartition, request.partitions.pop(at), errors[at])) for at in reversed(errors)]
    if refused:
        request.max_wait_ms = 0

    def answer(response: pb.FetchResponse) -> None:
        # A session also answers for partitions of earlier requests, and a token may have ended or lost a group.
        if in_session or context.token is not None or access.generation != generation:
            try:
                access.check(context, "fetch")
            except RequestRejected as rejected:
                reply(pb.FetchResponse(error=rejected.error))
                return
            for at, error in access.topic_errors(context, "fetch", response.partitions).items():
                response.partitions[at].CopyFrom(_failed(pb.FetchedPartition, response.partitions[at], error))
        for at, partition in reversed(refused):
            response.partitions.insert(at, partition)
        reply(response)

    return answer


def filter_list_offsets(
    access: Authorizer, context: RequestContext, request: pb.ListOffsetsRequest, reply: Reply[pb.ListOffsetsResponse]
) -> Reply[pb.ListOffsetsResponse]:
    """Take refused partitions out of the request. The returned reply puts their errors in."""
    generation = access.generation
    errors = access.topic_errors(context, "list_offsets", request.partitions)
    refused = [(at, _failed(pb.ListedOffset, request.partitions.pop(at), errors[at])) for at in reversed(errors)]

    def answer(response: pb.ListOffsetsResponse) -> None:
        if access.generation != generation:
            for at, error in access.topic_errors(context, "list_offsets", response.offsets).items():
                response.offsets[at].CopyFrom(_failed(pb.ListedOffset, response.offsets[at], error))
        for at, partition in reversed(refused):
            response.offsets.insert(at, partition)
        reply(response)

    return answer


def _failed[T](
    kind: Callable[..., T],
    item: pb.FetchPartition | pb.FetchedPartition | pb.ListOffsetsPartition | pb.ListedOffset,
    error: pb.Error,
) -> T:
    return kind(topic_id=item.topic_id, topic=item.topic, partition=item.partition, error=error)


def filter_metadata(
    access: Authorizer, context: RequestContext, request: pb.MetadataRequest, reply: Reply[pb.MetadataResponse]
) -> Reply[pb.MetadataResponse]:
    """A listing leaves refused topics out. A named one gets the same error whether it exists or not."""

    def answer(response: pb.MetadataResponse) -> None:
        for topic in response.topics:
            if not access.allows(context, "metadata", topic.name):
                topic.CopyFrom(pb.TopicMetadata(name=topic.name, error=access.denial(context, "metadata", topic.name)))
        reply(response)

    return answer if request.topics else filtered(access, context, "metadata", "topics", "name", reply)
