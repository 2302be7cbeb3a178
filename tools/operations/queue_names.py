"""Finds the topic that a user means, who may have named an AMQP queue."""

from contextlib import suppress

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.client import Client
from quorumlog.aio.queueing.names import find_queue, stored_as, unknown_queue
from quorumlog.errors import NotAuthorized, UnknownTopic
from quorumlog.proto.names import NameInvalid, check_name


async def topic_named(client: Client, name: str, vhost: str | None, timeout: float) -> str:
    """Return the topic that a name stands for. A topic of that name comes before a queue."""
    if vhost in (None, "/"):
        with suppress(NameInvalid, UnknownTopic):
            check_name("topic", name.strip())
            return (await client._cluster.topic(name.strip(), timeout)).description.name
    return stored_as(await find_queue(client.activity, name, vhost, timeout), name)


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
        return stored_as(found[0], to)
    if is_holder and vhost != "/" and not to.startswith("/"):
        stored = await client.activity.queues(to, timeout=timeout)
        if not any(queue.vhost == vhost for queue in stored):
            raise unknown_queue(to, vhost, "see quorumlog queue list")
    try:
        return await topic_named(client, to, None, timeout)
    except NotAuthorized:  # the move itself is refused with all the permissions that it lacks
        return to
