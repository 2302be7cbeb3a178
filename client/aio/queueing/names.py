"""Finds queues by their AMQP names, and describes them under those names, for the CLI and the console."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import fields
from typing import Any, Final
from urllib.parse import quote, unquote

from quorumlog.aio.activity.admin import Activity
from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.managing.amqp import Amqp, AmqpExchange
from quorumlog.aio.queueing.shared_letters import length_of
from quorumlog.common.amqp.arguments import DELAYED_PREFIX, STREAM
from quorumlog.core.queues.settings import QueueDescription
from quorumlog.errors import InvalidRequest, QuorumlogError, UnknownQueue
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import ROCKETMQ_GROUP

EXCHANGES_SECONDS: Final = 2.0
NO_LEADER_ANSWERS: Final = "a partition has no leader that answers"


async def find_queue(
    activity: Activity, name: str, vhost: str | None, timeout: float, *, anywhere: bool = False
) -> QueueActivity | None:
    """Look up a name in `vhost`; without one, a stored name, a name in "/", or /VHOST/NAME.

    `anywhere` also takes the only queue of that name in another virtual host. A change must not guess like that.
    None leaves it to the caller's next request to report an unknown name or a missing permission.
    """
    try:
        found = await activity.queues(name, vhost=vhost, timeout=timeout)
    except QuorumlogError as error:
        if vhost is None and error.retriable:  # stored names need no lookup
            return None
        raise
    if not found and vhost is None and name.startswith("/"):
        host, _, rest = name[1:].partition("/")
        found = await activity.queues(rest, vhost=unquote(host), timeout=timeout)
    if found:
        return found[0]
    if vhost is not None:
        raise unknown_queue(name, vhost, "see quorumlog queue list")
    others = [one for one in await activity.queues(timeout=timeout) if one.name == name]
    if len(others) == 1 and (anywhere or others[0].vhost == "/"):
        return others[0]
    if others:
        hosts = " or ".join(repr(one.vhost) for one in others[:5])
        raise unknown_queue(name, "/", f"name its virtual host with --vhost or vhost=: {hosts}")
    return None


async def delayed_exchanges(amqp: Amqp, stored: Iterable[str]) -> dict[str, AmqpExchange]:
    """Return the exchanges by the stored name of their delayed messages, if any of these names looks like one."""
    if any(DELAYED_PREFIX in name for name in stored):
        with suppress(QuorumlogError):  # a listing must work without a metadata leader
            exchanges = (await amqp.describe(timeout=EXCHANGES_SECONDS)).exchanges
            return {one.stored_as: one for one in exchanges if one.stored_as}
    return {}


def unknown_queue(name: str, vhost: str, hint: str) -> UnknownQueue:
    """Return the error for a name that a virtual host lacks."""
    message = f"there is no queue {name[:255]!r} in virtual host {vhost[:255]!r}"
    return UnknownQueue(message, hint=hint, code="UNKNOWN_QUEUE")


def is_stream(queue: QueueActivity) -> bool:
    """Whether it is an AMQP stream, whose `stored_as` is a topic."""
    return queue.amqp is not None and queue.amqp.type == STREAM


def group_kind(queue: pb.Queue) -> str:
    """What users call the group that reads a topic through this queue."""
    return "RocketMQ group" if queue.group_type == ROCKETMQ_GROUP else "share group"


def is_work_queue(queue: QueueActivity) -> bool:
    """Whether `client.queues` knows it. Streams and transient queues are managed through `client.amqp`."""
    return queue.stored_as is not None and not is_stream(queue)


def stored_as(queue: QueueActivity | None, name: str) -> str:
    """Return the name that `client.queues` takes. Raises InvalidRequest for a transient queue."""
    if queue is None:
        return name
    if queue.stored_as is None:
        hint = "only an AMQP client can read it; declare it durable and not exclusive to have it stored"
        raise InvalidRequest(f"queue {queue.name!r} is transient", hint=hint)
    return queue.stored_as


def unique_name(queue: QueueActivity) -> str:
    """Return a name that `find_queue` needs no virtual host for."""
    return queue.stored_as or (queue.name if queue.vhost == "/" else f"/{quote(queue.vhost, safe='')}/{queue.name}")


def name_fields(queue: QueueActivity | None, name: str = "") -> dict[str, Any]:
    """Return the JSON keys that name a queue."""
    if queue is None:
        return {"vhost": "/", "amqp_name": name, "stored_as": name}
    return {"vhost": queue.vhost, "amqp_name": queue.name, "stored_as": queue.stored_as}


def has_unseen_dead_letters(queue: QueueActivity, by_name: Mapping[str, QueueActivity]) -> bool:
    """Whether its dead-letter queue is not listed. One that the user may not describe is not an empty one."""
    return bool(queue.dead_letters) and queue.dead_letters not in by_name


def _count_fields(queue: QueueActivity, by_name: Mapping[str, QueueActivity]) -> dict[str, Any]:
    """Return a queue's counts as `QueueDescription` names them; None while a leader is missing.

    `dead` is all that its dead-letter queue holds. Where that is shared, `SharedLetters` has the queue's own part.
    """
    dead = by_name.get(queue.dead_letters or "")
    counts = {
        "ready": queue.ready,
        "leased": queue.leased,
        "delayed": queue.delayed,
        "dead": queue.dying if dead is None else queue.dying + length_of(dead) if dead.complete else None,
        "workers": queue.consumers,
        "oldest_age": queue.oldest_age_seconds,
    }
    if has_unseen_dead_letters(queue, by_name):
        counts["dead"] = None
    return counts if queue.complete else dict.fromkeys(counts)


def description_fields(queue: QueueActivity, by_name: Mapping[str, QueueActivity]) -> dict[str, Any]:
    """Return the keys of a `QueueDescription`, with None for its settings, and for counts that are unknown."""
    totals = dict(sorted((name, count) for name, count in queue.totals.items() if count))
    return {
        **dict.fromkeys(field.name for field in fields(QueueDescription)),
        **_count_fields(queue, by_name),
        "name": unique_name(queue),
        "topic": queue.topic,
        "partitions": queue.partitions,
        "missed": totals.get("missed", 0) if queue.complete else None,
        "totals": totals if queue.complete else None,
        "limited_by": queue.limited_by,
        "problems": [queue.problem] if queue.problem else [],
    }
