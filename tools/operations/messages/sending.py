"""Sends to a queue that is attached to a topic. A record goes into that topic, so it needs one of the queue's tags."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.client import Client
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.queueing import queue_calls
from quorumlog.aio.queueing.names import group_kind, stored_as
from quorumlog.common.mqtt_matching import covers
from quorumlog.common.text import first_few
from quorumlog.core.producer.batch import Headers
from quorumlog.errors import InvalidRequest, NotAuthorized, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_headers import KEY
from quorumlog.proto.queue_headers import KEY_TAG, TAG
from quorumlog.tools.operations.action import Guard, Result
from quorumlog.tools.operations.messages.routes import Routes

NAMES_MAX: Final = 10
"""How many other readers are named."""


@dataclass(frozen=True, slots=True)
class Destination:
    """Where the records for a name are stored."""

    topic: str
    attached: pb.Queue | None = None
    """Set if the name is that of a queue which is attached to `topic`."""

    def takes(self, key: bytes | None, headers: Headers) -> bool:
        """Whether a record of the topic reaches what was named."""
        return self.attached is None or _takes(self.attached, key, headers)

    def tagged(self, key: bytes | None, headers: Headers) -> Headers:
        """Return the headers with which a record reaches the queue. Raises InvalidRequest rather than guess a tag."""
        queue = self.attached
        if queue is None or self.takes(key, headers):
            return headers
        tags = plain_tags(queue.policy.tags)
        if len(tags) == 1 and all(name != TAG for name, _ in headers):
            return (*headers, (TAG, tags[0].encode()))
        message = f"queue {queue.name} would not get this: of the topic {self.topic}, it takes only {_wanted(queue)}"
        hint = f"set the tag, such as with the header {TAG}={tags[0]}" if tags else "set such a key"
        raise InvalidRequest(message, hint=hint, code="INVALID_REQUEST")


async def destination_of(client: Client, queue: QueueActivity, timeout: float) -> Destination:
    """Return where a queue's records are stored. Raises InvalidRequest for a transient queue."""
    stored = stored_as(queue, queue.name)
    if queue.amqp is not None:
        return Destination(stored)
    (found,) = await queue_calls.list_queues(client._cluster, stored, Deadline(timeout))
    return Destination(found.topic, None if found.owns_topic else found)


def plain_tags(tags: Iterable[str]) -> list[str]:
    """Return those of a queue's tags that a sender can set."""
    return [tag for tag in tags if not tag.startswith(KEY_TAG)]


def _key_filters(queue: pb.Queue) -> list[str]:
    return [tag.removeprefix(KEY_TAG) for tag in queue.policy.tags if tag.startswith(KEY_TAG)]


def _takes(queue: pb.Queue, key: bytes | None, headers: Headers) -> bool:
    if not queue.policy.tags or any((TAG, tag.encode()) in headers for tag in queue.policy.tags):
        return True
    return any(key and covers(pattern.encode(), key) for pattern in _key_filters(queue))


def _wanted(queue: pb.Queue) -> str:
    conditions = {"the tag": plain_tags(queue.policy.tags), "a key that matches": _key_filters(queue)}
    return "records with " + " or ".join(f"{what} {' or '.join(some)}" for what, some in conditions.items() if some)


async def other_queues(client: Client, guard: Guard, queue: pb.Queue, tag: str | None) -> Result[list[str]]:
    """Name the other queues that get what is sent to `queue`; with no `tag`, whichever of its tags that has."""
    sent = [tag] if tag else plain_tags(queue.policy.tags)
    names = []
    for other in await queue_calls.queues_of_topic(client._cluster, queue.topic, Deadline(guard.timeout)):
        if other.name == queue.name:
            continue
        name = f"that of {group_kind(other)} {other.group}" if other.group else other.name
        shared = [one for one in sent if one in other.policy.tags]
        if not other.policy.tags or (sent and shared == sent):
            names.append(name)
        elif shared:
            names.append(f"{name} (with the tag {' or '.join(shared)})")
        elif _key_filters(other):
            names.append(f"{name} (if the key matches)")
    return Result(sorted(names))


async def explain_destination(client: Client, guard: Guard, to: Destination, headers: Headers) -> Result[None]:
    """For an attached queue, a note names its topic, and who else gets a record with these headers."""
    if to.attached is None:
        return Result(None)
    given = dict(headers).get(TAG)
    others = (await other_queues(client, guard, to.attached, given.decode(errors="replace") if given else None)).value
    queues = f", and so do these queues: {first_few(others, NAMES_MAX)}" if others else ""
    where = f"queue {to.attached.name} reads the topic {to.topic}, so its messages go there"
    return Result(None, notes=[f"{where}. The topic's consumers get them too{queues}"])


async def publish(
    client: Client, guard: Guard, vhost: str, exchange: str, key: str, body: bytes, properties: Mapping[str, object]
) -> Result[bool]:
    """Publish an AMQP message. The value says whether it had a route. Only "/" has attached queues."""
    given = properties.get("headers")
    table = dict(given) if isinstance(given, Mapping) else {}
    record_key = table[KEY].encode() if isinstance(table.get(KEY), str) else None
    headers = ((TAG, table[TAG].encode()),) if isinstance(table.get(TAG), str) else ()
    warnings = []
    notes: list[str] = []
    if vhost == "/" and exchange:
        with suppress(QuorumlogError):  # publishing needs fewer permissions and leaders
            warnings = await _passed_over(client, guard, exchange, key, record_key, headers)
    elif vhost == "/" and (queue := await _attached_queue(client, guard, key)):
        to = Destination(queue.topic, queue)
        if (tagged := to.tagged(record_key, headers)) != headers:
            properties = {**properties, "headers": table | {TAG: plain_tags(queue.policy.tags)[0]}}
        notes += (await explain_destination(client, guard, to, tagged)).notes
    routed = await client.amqp.publish(exchange, key, body, properties=properties, vhost=vhost, timeout=guard.timeout)
    return Result(routed, warnings=warnings, notes=notes)


async def _attached_queue(client: Client, guard: Guard, name: str) -> pb.Queue | None:
    with suppress(NotAuthorized):
        for found in await client.activity.queues(name, vhost="/", timeout=guard.timeout) if name else ():
            if found.amqp is None:
                return (await destination_of(client, found, guard.timeout)).attached
    return None


async def _passed_over(
    client: Client, guard: Guard, exchange: str, routing_key: str, key: bytes | None, headers: Headers
) -> list[str]:
    """A message to an exchange stays as a program would publish it, so it gets no tag."""
    queues = await queue_calls.list_queues(client._cluster, "", Deadline(guard.timeout))
    if not (skipping := [queue for queue in queues if not _takes(queue, key, headers)]):
        return []
    reached = Routes(await client.amqp.describe(timeout=guard.timeout), "/").queues_for(exchange, routing_key)
    return [
        f"Queue {queue.name} does not get it, but other readers of the topic {queue.topic} may. "
        f"It takes only {_wanted(queue)}; the header {TAG} sets a tag."
        for queue in skipping
        if queue.name in reached
    ]
