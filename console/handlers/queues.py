"""Lists, creates, changes and deletes queues. A name is looked up as in `find_queue`."""

from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import asdict
from typing import Any, Final, cast

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.admin import LEADERS_SECONDS
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing import losses
from quorumlog.aio.managing.people import label_owners
from quorumlog.aio.queueing.names import (
    EXCHANGES_SECONDS,
    NO_LEADER_ANSWERS,
    count_fields,
    description_fields,
    find_queue,
    has_unseen_dead_letters,
    is_work_queue,
    name_fields,
    stored_as,
    unique_name,
    with_stored_target,
)
from quorumlog.aio.queueing.queue_calls import list_queues
from quorumlog.aio.queueing.shared_letters import sharers_of
from quorumlog.common.text import first_few
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.errors import invalid
from quorumlog.console.figures.queue_rates import Rates
from quorumlog.console.handlers import amqp, connections
from quorumlog.console.handlers.editing import Edit
from quorumlog.console.handlers.losses import check_losses
from quorumlog.core.queues.setting_kinds import COUNT, QUEUE, TAGS
from quorumlog.core.queues.settings import SETTING_NAMES, SETTINGS, QueueChanges, info_of
from quorumlog.errors import Retriable
from quorumlog.proto import client_pb2 as pb
from quorumlog.util.clock import monotonic, wall_ms

SETTING_PARAMETERS: Final = " ".join(SETTING_NAMES)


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
    # As in `top`, a plain dead-letter queue appears as the `dead` count of its source, if it has only one.
    targets = {one.dead_letters for one in queues.values()} - sharers_of(queues).keys()
    own_dead = await account.letters.dead_counts(queues)
    lost = await _without_dead_letter_exchange(account, queues.values())
    rows = (
        {
            "name": one.name,
            "vhost": one.vhost,
            "queue": name,
            "stored_as": one.stored_as,
            "topic": one.topic,
            **count_fields(one, queues),
            **({"dead": own_dead[name]} if name in own_dead else {}),
            "dead_letter_exchange_missing": one.queue_id in lost,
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
    vhosts = sorted({"/", *(one.vhost for one in queues.values())})
    answered = {one.queue_id for one in queues.values() if one.complete}
    account.monitor.answers.note("queue", answered, (one.queue_id for one in queues.values()), monotonic())
    return {"queues": page, "vhosts": vhosts, "unknown": _unknown_counts(account, queues.values())}


def _unknown_counts(account: Account, queues: Collection[QueueActivity]) -> list[Json]:
    missing = {one.queue_id: one.name for one in queues if not one.complete}
    what = f"the counts of {first_few(list(missing.values()))}"
    return account.monitor.answers.unknown("queue", list(missing), what, NO_LEADER_ANSWERS)


async def _without_dead_letter_exchange(account: Account, queues: Iterable[QueueActivity]) -> set[int]:
    """The ids of the queues that name a dead-letter exchange which the user does not find."""
    named = {
        one.queue_id: (one.vhost, exchange)
        for one in queues
        if one.amqp and (exchange := one.amqp.arguments.get("x-dead-letter-exchange"))
    }
    if named:
        with suppress(Retriable):  # a listing must work without a metadata leader
            exchanges = (await account.client.amqp.describe(timeout=EXCHANGES_SECONDS)).exchanges
            existing = {(one.vhost, one.name) for one in exchanges}
            return {queue_id for queue_id, exchange in named.items() if exchange not in existing}
    return set()


async def _shared_dead_letters(account: Account, described: Json) -> Json:
    """If other queues have the same dead-letter queue: their names, and this one's own count."""
    if described["dead"]:
        queues = {unique_name(one): one for one in await account.rates.sample()}
        name = described["name"]
        if name in (own_dead := await account.letters.dead_counts(queues)):
            others = [one for one in sharers_of(queues)[queues[name].dead_letters or ""] if one != name]
            return {"dead": own_dead[name], "shares_dead_letters_with": others}
    return {"shares_dead_letters_with": []}


async def _description(account: Account, queue: QueueActivity | None, name: str) -> Json:
    """`queues.describe` waits for the leaders of a queue and of its dead letters. Without them, counts are None."""
    queues = account.client.queues
    if queue is None:
        return asdict(await queues.describe(name, timeout=TIMEOUT)) | {"unknown": []}
    if queue.complete:
        account.monitor.answers.note_one("queue", queue.queue_id, monotonic())
    if not is_work_queue(queue):
        return description_fields(queue, {}) | {"unknown": _unknown_counts(account, [queue])}
    name = stored_as(queue, name)
    holders = await account.client.activity.queues(queue.dead_letters, timeout=TIMEOUT) if queue.dead_letters else []
    by_name = {unique_name(one): one for one in holders}
    if not has_unseen_dead_letters(queue, by_name):
        with suppress(Retriable):
            return asdict(await queues.describe(name, timeout=LEADERS_SECONDS)) | {"unknown": []}
    counts = description_fields(queue, by_name)
    settings = info_of((await list_queues(account.cluster, name, Deadline(TIMEOUT)))[0])
    return counts | asdict(settings) | {"unknown": _unknown_counts(account, [queue, *holders])}


async def describe(account: Account, arguments: Arguments, name: str) -> Json:
    """Return a queue's settings, counts and rates."""
    queue = await find(account, arguments, name, anywhere=True)
    if queue is not None:
        account.rates.record([queue], monotonic(), wall_ms())
    result = await _description(account, queue, name)
    return {
        **result,
        **name_fields(queue, name),
        **await _shared_dead_letters(account, result),
        "dead_letter_exchange_missing": bool(queue and await _without_dead_letter_exchange(account, [queue])),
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
    result["settings"] = {name: result[name] for name in SETTING_NAMES}
    result["consumer_count"] = result["consumers"]
    if tab == "consumers":
        consumers = await connections.consumers_of(account, arguments, name, vhost)
        result |= consumers | {"unknown": result["unknown"] + consumers["unknown"]}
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
    for setting in SETTINGS:
        value = arguments.given.get(setting.name, "")
        text = ",".join(map(str, value)) if isinstance(value, list) else str(value).strip()
        if (setting.kind is TAGS and isinstance(value, list)) or (setting.kind is QUEUE and value is True):
            settings[setting.name] = value
        elif value is None or (value is False and setting.kind is not COUNT):  # for a count, it could also mean 0
            settings[setting.name] = None
        elif text:
            try:
                settings[setting.name] = setting.parse(arguments.text(setting.name) if setting.kind is TAGS else text)
            except ValueError as error:
                raise invalid(f"{setting.name}: {error}") from None
    return settings


async def create(account: Account, arguments: Arguments) -> Json:
    """Create a work queue."""
    topic = arguments.text("topic", "").strip() or None
    queue = await account.client.queues.create(
        arguments.text("name").strip(),
        topic=topic,
        start=cast("Any", arguments.choice("start", ("earliest", "earliest-local", "latest"))),
        partitions=arguments.number("partitions", 1),
        priorities=arguments.number("priorities") or 0,
        ordered_by=arguments.given.get("ordered_by") or None,
        follow_retention=arguments.flag("follow_retention"),
        timeout=TIMEOUT,
        **await with_stored_target(account.client.activity, None, _settings(arguments), TIMEOUT),
    )
    return asdict(queue)


async def alter(account: Account, arguments: Arguments, name: str) -> Json:
    """Change the settings that are given."""
    if not (settings := _settings(arguments)):
        raise invalid("no setting was changed", f"the settings are: {', '.join(SETTING_NAMES)}")
    queue = await find(account, arguments, name)
    name = stored_as(queue, name)
    changes = cast("QueueChanges", await with_stored_target(account.client.activity, queue, settings, TIMEOUT))
    if previewed := await check_losses(account, arguments, losses.alter_queue(name, changes)):
        return {"name": name} | previewed

    async def read() -> pb.Queue:
        return (await list_queues(account.cluster, name, Deadline(TIMEOUT)))[0]

    async def write(old: pb.Queue) -> Json:
        return asdict(await account.client.queues._alter(name, changes, old.policy, Deadline(TIMEOUT)))

    return await Edit(arguments, f"queue {name!r}", settings, read, lambda one: asdict(info_of(one))).apply(write)


async def delete(account: Account, arguments: Arguments, name: str) -> Json:
    """Delete a queue with its messages."""
    if (queue := await find(account, arguments, name)) is not None and not is_work_queue(queue):
        if not (previewed := await check_losses(account, arguments, losses.delete_amqp_queue(queue.vhost, queue.name))):
            await account.client.amqp.delete_queue(queue.name, vhost=queue.vhost, timeout=TIMEOUT)
    elif not (previewed := await check_losses(account, arguments, losses.delete_queue(stored_as(queue, name)))):
        await account.client.queues.delete(stored_as(queue, name), timeout=TIMEOUT)
    return {"deleted": not previewed} | previewed
