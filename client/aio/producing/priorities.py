"""Refuses a priority that no queue of the topic would tell from a lower one."""

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.queueing.queue_calls import find_queue, queues_of_topic
from quorumlog.errors import InvalidRequest, Outcome
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.queue_headers import PRIORITY_MAX


async def highest_priority(cluster: Cluster, topic: str, wanted: int, deadline: Deadline) -> int:
    """Return the highest priority of the topic's queues, or of its own queue if that takes `wanted`."""
    own = await find_queue(cluster, topic, deadline)
    if own is not None and own.topic == topic and _highest_of(own) >= wanted:
        return _highest_of(own)  # the usual case needs no list of all queues
    # Without queues, one with priorities may yet be attached, and start at the first record.
    return max(map(_highest_of, await queues_of_topic(cluster, topic, deadline)), default=PRIORITY_MAX)


def _highest_of(queue: pb.Queue) -> int:
    return PRIORITY_MAX if queue.policy.quorum_priorities else queue.policy.max_priority


def priority_refused(topic: str, priority: int, highest: int) -> InvalidRequest:
    """The error for a priority above the topic's highest."""
    has = f"priorities only up to {highest}" if highest else "no priorities"
    instead = f"use at most {highest}" if highest else "leave it out"
    return InvalidRequest(
        f"priority={priority} would have no effect: the queue of {topic} has {has}",
        hint=f"{instead}, or create a queue with priorities={priority} (--priorities {priority})",
        outcome=Outcome.NOT_APPENDED,
    )
