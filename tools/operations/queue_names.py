"""Finds the topic that a user means, who may have named a queue."""

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.client import Client
from quorumlog.aio.queueing.names import find_queue, unknown_queue
from quorumlog.errors import InvalidRequest, NotAuthorized
from quorumlog.tools.operations.messages.sending import Destination, destination_of


async def destination_named(client: Client, name: str, vhost: str | None, timeout: float) -> Destination:
    """Find a topic or queue. Without a virtual host, a topic comes before a queue of the same name.

    A name that stands for nothing is returned as a topic, so that the caller's next request reports it.
    """
    if vhost is None and await _is_topic(client, name, timeout):
        return Destination(name)
    if vhost == "/" and not await client.activity.queues(name, vhost=vhost, timeout=timeout):
        vhost = None
    if (queue := await find_queue(client.activity, name, vhost, timeout)) is None:
        return Destination(name.strip())
    return await destination_of(client, queue, timeout)


async def _is_topic(client: Client, name: str, timeout: float) -> bool:
    # Asked for a queue's name, a node would count a refusal, and `doctor` would warn of it.
    _, topics = await client._cluster.list_topics(timeout)
    return any(topic.description.name == name for topic in topics)


async def target_named(
    client: Client, source: QueueActivity | None, to: str, timeout: float, *, is_holder: bool
) -> str:
    """Return the topic for dead letters: of a queue in the virtual host of `source`, of /VHOST/NAME, or `to` itself.

    With `is_holder`, `source` holds the letters, and `to` normally names the queue in which they died. So in "/" a
    queue comes before a topic, and from another virtual host only /VHOST/NAME leads out.
    """
    if source is None:
        return to
    vhost = source.vhost
    if (is_holder or vhost != "/") and (found := await client.activity.queues(to, vhost=vhost, timeout=timeout)):
        return _topic_for_letters(await destination_of(client, found[0], timeout))
    if is_holder and vhost != "/" and not to.startswith("/"):
        stored = await client.activity.queues(to, timeout=timeout)
        if not any(queue.vhost == vhost for queue in stored):
            raise unknown_queue(to, vhost, "see quorumlog queue list")
    try:
        return _topic_for_letters(await destination_named(client, to, None, timeout))
    except NotAuthorized:  # the move itself is refused with all the permissions that it lacks
        return to


def _topic_for_letters(destination: Destination) -> str:
    """Nodes copy dead letters as they are, so none can be given the tag of an attached queue."""
    queue = destination.attached
    if queue is None or (queue.name == queue.topic and not queue.policy.tags):
        return destination.topic
    needs_tag = f"; {queue.name} takes only those with its tags" if queue.policy.tags else ""
    raise InvalidRequest(
        f"queue {queue.name} is attached to the topic {queue.topic}, so it can get only its own dead letters back",
        hint=f"for those, name no target. Or name the topic, and all its readers get the letters{needs_tag}",
        code="INVALID_REQUEST",
    )
