"""Checks the first request of a `Consume` stream, and finds or creates the queue that it reads.

A stream without a group is a worker of an existing work queue. A stream with a group reads a topic through that group's
own queue, which the group's first stream creates.
"""

from functools import partial
from typing import Final

from quorumlog.node.amqp.routing import Queue
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.core.cluster.current_metadata import no_leader
from quorumlog.node.metadata import share_groups as shares
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.queues import no_queue
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.queues.leases import DELAY_MS_MAX
from quorumlog.node.queues.limits import allows_working_ahead
from quorumlog.node.util.tasks import Callback, Refused, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import messaging_pb2 as mp
from quorumlog.proto.errors import make_error
from quorumlog.proto.names import EARLIEST_LOCAL, NameInvalid, check_group_name, check_name
from quorumlog.proto.queue_headers import JOB_DATA_BYTES_MAX

# The default and the limit of `max_unacked`: how many unsettled messages a stream's client may hold.
UNACKED_DEFAULT: Final = 32
UNACKED_MAX: Final = 10_000
GROWN_UNACKED_MAX: Final = 512
_FIRST_ONLY: Final = ("topic", "group", "max_unacked", "start", "lists", "use_lease", "temporary")
"""The fields that only a stream's first request may set."""
_RESETS: Final = {mp.START_LATEST: "latest", mp.START_EARLIEST_LOCAL: EARLIEST_LOCAL}
_PAUSES: Final = {
    mp.PAUSE_UNSPECIFIED: pb.Settlement.PAUSE_NONE,
    mp.PAUSE_KEY: pb.Settlement.PAUSE_KEY,
    mp.PAUSE_QUEUE: pb.Settlement.PAUSE_QUEUE,
}


def invalid(message: str, hint: str) -> Refused:
    """The refusal of a request that the client must correct."""
    return Refused(make_error(pb.INVALID_REQUEST, message, hint=hint))


def check_first(first: mp.ConsumeRequest) -> None:
    """Raise Refused if a stream's first request is malformed. This looks at no metadata."""
    if not first.topic:
        raise invalid("the first request of a stream names no topic", "set topic, and group unless it is a work queue")
    try:
        check_name("topic", first.topic)
        if first.group:
            check_group_name(first.group)
    except NameInvalid as error:
        raise Refused(make_error(pb.INVALID_NAME, error.message, hint=error.hint)) from None
    if first.max_unacked > UNACKED_MAX:
        raise invalid(f"max_unacked is {first.max_unacked}", f"use at most {UNACKED_MAX}, or open more streams")
    if first.start not in mp.Start.values():
        raise invalid(f"start {first.start} is not known", "use START_EARLIEST, START_EARLIEST_LOCAL or START_LATEST")
    if first.start == mp.START_LATEST and not first.group:
        raise invalid("a worker cannot skip the messages of its queue", "leave start out, or name a topic and a group")
    if first.temporary and not first.group:
        raise invalid("only a group can be temporary", "leave temporary out, or name a topic and a group")
    if first.ack or first.retry or first.release or first.reject or first.progress or first.results:
        raise invalid("the first request settles a message", "an ack_id is valid only on the stream that delivered it")


def grown_unacked_max(first: mp.ConsumeRequest, policy: pb.QueuePolicy) -> int:
    """How far a stream's window may grow; 0 if not at all. An urgent message could not overtake what the client has."""
    may_grow = first.lists and not first.max_unacked and not policy.max_priority and allows_working_ahead(policy)
    return GROWN_UNACKED_MAX if may_grow else 0


def check_later(request: mp.ConsumeRequest, first: mp.ConsumeRequest) -> None:
    """Raise Refused if a later request changes a field of `_FIRST_ONLY`. Repeating the same value is allowed."""
    for field, value in request.ListFields():
        if field.name in _FIRST_ONLY and value != getattr(first, field.name):
            raise invalid(f"only the first request may set {field.name}", "open another stream")


def check_release(release: mp.Release, catalogue: CatalogueState) -> None:
    """Raise Refused if a release is malformed, or the cluster is too old for its pause."""
    if release.pause not in _PAUSES:
        raise invalid(f"pause {release.pause} is not known", "use PAUSE_KEY or PAUSE_QUEUE")
    if release.delay_ms > DELAY_MS_MAX:
        raise invalid(f"a delay of {release.delay_ms} ms is too long", "use at most a year")
    if release.pause:
        check(catalogue.require(FeatureLevel.PAUSES, "a release with a pause"))  # until 0.10


def postponement_of(release: mp.Release) -> pb.Settlement:
    """The delay and pause of a checked release."""
    return pb.Settlement(delay_ms=release.delay_ms, pause=_PAUSES[release.pause])


def check_job_data(request: mp.ConsumeRequest, queue: pb.Queue) -> None:
    """Raise Refused unless the queue takes the progress and the results of a request that has any."""
    if not queue.policy.remember_ms:
        raise invalid(
            f"queue {queue.name!r} keeps no progress or result", "use a queue that was created with --remember"
        )
    largest = max(map(len, (*request.progress.values(), *request.results.values())))
    if largest > JOB_DATA_BYTES_MAX:
        message = f"a job's result or progress has {largest} bytes; {JOB_DATA_BYTES_MAX} are allowed"
        raise invalid(message, "store it elsewhere, and give its address")


async def work_queue(broker: Broker, name: str) -> pb.Queue:
    """The queue of a stream without a group. Raises Refused."""
    catalogue = broker.catalogue
    if name not in catalogue.queues:
        await broker.context.metadata.current()
    if (queue := catalogue.queues.get(name)) is not None:
        return queue
    if name in catalogue.topics:
        raise invalid(f"{name!r} is a topic, and the request names no group", "set group to your application's name")
    raise Refused(no_queue(catalogue, name))


async def group_topic(broker: Broker, name: str) -> Topic:
    """The topic of a stream with a group. Raises Refused."""
    catalogue = broker.catalogue
    if name not in catalogue.topics:
        await broker.context.metadata.current()
    topic = catalogue.topic(name)
    queue = catalogue.queues.get(name)
    if queue is not None and (queue.owns_topic or topic is None):
        raise invalid(f"{name!r} is a work queue, which no group can read", "leave group empty, to be its worker")
    if topic is None:
        raise Refused(catalogue.no_topic(name))
    if topic.internal:
        raise invalid(f"topic {name!r} is internal", "name another topic")
    if topic.restoring:
        raise Refused(make_error(pb.NOT_YET_AVAILABLE, f"topic {name!r} is being restored"))
    return topic


async def group_queue(
    api: ClientApi, context: RequestContext, broker: Broker, topic: Topic, first: mp.ConsumeRequest
) -> pb.Queue:
    """Find or create a group's queue. Raises Refused.

    The stream must have joined the group, because that keeps the queue from being deleted meanwhile.
    """
    group = first.group
    metadata = broker.context.metadata
    find = partial(shares.queue_of, broker.catalogue, group, topic.topic_id)
    is_current = await metadata.try_current()  # the group may have been reset just now
    if find() is None:
        if not is_current:
            raise Refused(no_leader())
        # The queue is stored with the user who creates it. That is empty for an administrator, or without permissions.
        user = api.access.maker(context)
        if user:
            # The cluster must have a record of a user with a token before anything is stored in that user's name.
            refusal = await Callback[pb.Error | None](partial(api.tokens.users.record, context))
            check(refusal)
        reset = _RESETS.get(first.start, "earliest")
        await broker.parts.share_groups.start_for_streams(group, topic, user, reset, temporary=first.temporary)
        await metadata.current()
    queue = find()
    if queue is None:
        raise Refused(make_error(pb.NOT_YET_AVAILABLE, f"the queue of group {group!r} was deleted meanwhile"))
    if not queue.policy.ordered_by_key:
        message = f"group {group!r} reads topic {topic.name!r} as a Kafka share group, which keeps no order"
        raise invalid(message, f"choose another name, or delete that group: quorumlog group delete {group}")
    await keep_out_of_temporary_group(broker, topic, first)
    return queue


async def keep_out_of_temporary_group(broker: Broker, topic: Topic, first: mp.ConsumeRequest) -> None:
    """Raise Refused if the group is temporary, but the stream has not asked for that.

    Its client would not expect to lose its position and its rejected messages when the group is deleted.
    """

    def is_temporary() -> bool:
        queue = shares.queue_of(broker.catalogue, first.group, topic.topic_id)
        return queue is not None and queue.temporary

    if first.temporary or not is_temporary():
        return
    await broker.context.metadata.try_current()  # the group may have ended just now
    if is_temporary():
        message = f"group {first.group!r} is temporary, and would be deleted after this stream"
        raise invalid(message, "set temporary, choose another name, or wait until that group has ended")


def routed(broker: Broker, stored: pb.Queue) -> Queue | None:
    """The routing table's entry for a stored queue, which `Subscription` needs. None if it was deleted or replaced."""
    routes = broker.parts.subscriptions.locator.routes
    # A queue that AMQP has declared is routed by its virtual host and AMQP name, not by its stored name.
    declared = broker.catalogue.amqp.replicated.get(stored.name)
    queue = routes.queue(DEFAULT_VHOST, stored.name) if declared is None else routes.current(declared)
    return queue if queue is not None and queue.definition.queue_id == stored.queue_id else None
