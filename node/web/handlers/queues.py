"""Lists, creates, changes and deletes queues. A name is looked up as in `find_queue`."""

from dataclasses import asdict
from typing import Any, Final

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.managing.people import label_owners
from quorumlog.aio.queueing.names import (
    count_fields,
    description_fields,
    find_queue,
    is_work_queue,
    name_fields,
    stored_as,
    unique_name,
)
from quorumlog.node.web.accounts import TIMEOUT, Account
from quorumlog.node.web.arguments import Arguments, Json, whole_number
from quorumlog.node.web.errors import invalid
from quorumlog.node.web.handlers import amqp, connections
from quorumlog.node.web.queue_rates import Rates
from quorumlog.util.clock import monotonic, wall_ms

SETTINGS: Final = (
    "lease max_attempts backoff dead_letters ttl max_length max_bytes overflow tags rate max_running coalesce"
)


async def find(account: Account, arguments: Arguments, name: str, *, anywhere: bool = False) -> QueueActivity | None:
    """Return the queue that a request names."""
    return await find_queue(account.client.activity, name, arguments.vhost(), TIMEOUT, anywhere=anywhere)


def _rates(account: Account, queue: QueueActivity | None) -> Json:
    rates = account.rates.of(queue) if queue else None
    return {f"{name}_per_second": getattr(rates, name, None) for name in Rates._fields}


def _features(queue: QueueActivity) -> list[str]:
    if (declared := queue.amqp) is None:
        return []
    features = {
        declared.type if queue.stored_as else "transient": True,
        "exclusive": declared.exclusive,
        "auto-delete": declared.auto_delete,
        "DLX": "x-dead-letter-exchange" in declared.arguments,
        "TTL": "x-message-ttl" in declared.arguments,
    }
    return [name for name, present in features.items() if present]


async def list_all(account: Account, arguments: Arguments) -> Json:
    """Return the queues. Counts are null where they cannot be had, as for a queue without a leader."""
    queues = {unique_name(one): one for one in await account.rates.sample()}
    # As in `top`, a plain dead-letter queue appears as the `dead` count of its source.
    targets = {one.dead_letters for one in queues.values()}
    rows = (
        {
            "name": one.name,
            "vhost": one.vhost,
            "queue": name,
            "stored_as": one.stored_as,
            "topic": one.topic,
            **count_fields(one, queues),
            **_rates(account, one),
            "features": _features(one),
            "policy": one.amqp and one.amqp.policy,
            "problem": one.problem,
            "limited_by": one.limited_by,
        }
        for name, one in queues.items()
        if arguments.vhost() in (None, one.vhost)
        and (name not in targets or one.amqp or one.consumers or one.dead_letters)
    )
    page = arguments.page(rows, "name", "queue", "vhost")
    return {"queues": page, "vhosts": sorted({"/", *(one.vhost for one in queues.values())})}


async def describe(account: Account, arguments: Arguments, name: str) -> Json:
    """Return a queue's settings, counts and rates."""
    queue = await find(account, arguments, name, anywhere=True)
    if queue is not None:
        account.rates.record([queue], monotonic(), wall_ms())
    if queue is not None and not is_work_queue(queue):
        result = description_fields(queue, {})
    else:
        result = asdict(await account.client.queues.describe(stored_as(queue, name), timeout=TIMEOUT))
    return {
        **result,
        **name_fields(queue, name),
        **_rates(account, queue),
        "consumers": queue.consumers if queue and queue.complete else result["workers"],
        "features": _features(queue) if queue else [],
        "nodes": queue.nodes if queue else [],
        "keeps_exhausted": queue is not None and queue.keeps_exhausted,
        "amqp": amqp.plain(queue.amqp) if queue and queue.amqp else None,
        "history": account.rates.points(queue) if queue else [],
    }


async def page(account: Account, arguments: Arguments, name: str) -> Json:
    """Return a queue with what its open tab shows."""
    result = await describe(account, arguments, name)
    tab = arguments.text("tab", "")
    vhost = result["vhost"]
    name = result["amqp_name"]
    result["consumer_count"] = result["consumers"]
    if tab == "consumers":
        found = await account.client.activity.consumers(name, vhost=vhost, timeout=TIMEOUT)
        result |= connections.consumer_lists(arguments, found)
    elif tab == "bindings" or (tab == "dead" and result["amqp"]):
        found_here = (
            one for one in (await account.client.amqp.describe(timeout=TIMEOUT)).bindings if one.vhost == vhost
        )
        if tab == "dead":
            chosen = [
                one for one in found_here if one.source == result["amqp"]["arguments"].get("x-dead-letter-exchange")
            ]
        else:
            chosen = [one for one in found_here if (one.destination_type, one.destination) == ("queue", name)]
        result["bindings"] = arguments.page(map(amqp.binding_json, chosen))
        await label_owners(account.cluster, result["bindings"]["items"], TIMEOUT)
    return result


def _settings(arguments: Arguments) -> dict[str, Any]:
    """They are written as on the command line, or as `describe` returns them."""
    settings: dict[str, Any] = {}
    for name in SETTINGS.split():
        value = arguments.given.get(name, "")
        text = ",".join(map(str, value)) if isinstance(value, list) else str(value).strip()
        if name == "tags" and isinstance(value, list):
            settings[name] = value
        elif text.lower() == "none" or (value is False and name != "max_running"):
            settings[name] = None
        elif text and name in ("max_attempts", "max_length"):
            settings[name] = whole_number(name, text, 1)
        elif text and name == "max_running":
            settings[name] = whole_number(name, text, 0)
        elif text and name == "coalesce":
            settings[name] = value is True or arguments.choice(name, ("true", "false")) == "true"
        elif text and name == "tags":
            settings[name] = [tag.strip() for tag in arguments.text(name).split(",")]
        elif name == "dead_letters" and value is True:
            settings[name] = True
        elif text:
            settings[name] = tuple(text.split(",")) if name == "backoff" and "," in text else text
    return settings


async def create(account: Account, arguments: Arguments) -> Json:
    """Create a work queue."""
    queue = await account.client.queues.create(
        arguments.text("name").strip(),
        topic=arguments.text("topic", "").strip() or None,
        partitions=arguments.number("partitions", 1),
        priorities=arguments.number("priorities") or 0,
        ordered_by=arguments.given.get("ordered_by") or None,
        follow_retention=arguments.flag("follow_retention"),
        timeout=TIMEOUT,
        **_settings(arguments),
    )
    return asdict(queue)


async def alter(account: Account, arguments: Arguments, name: str) -> Json:
    """Change the settings that are given."""
    if not (settings := _settings(arguments)):
        raise invalid("no setting was changed", f"the settings are: {', '.join(SETTINGS.split())}")
    name = stored_as(await find(account, arguments, name), name)
    return asdict(await account.client.queues.alter(name, timeout=TIMEOUT, **settings))


async def delete(account: Account, arguments: Arguments, name: str) -> Json:
    """Delete a queue with its messages."""
    if (queue := await find(account, arguments, name)) is not None and not is_work_queue(queue):
        await account.client.amqp.delete_queue(queue.name, vhost=queue.vhost, timeout=TIMEOUT)
    else:
        await account.client.queues.delete(stored_as(queue, name), timeout=TIMEOUT)
    return {"deleted": True}
