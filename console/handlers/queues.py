"""Lists, creates, changes and deletes queues. A name is looked up as in `find_queue`."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any, Final, cast

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.managing.people import label_owners
from quorumlog.aio.queueing.names import EXCHANGES_SECONDS, unique_name
from quorumlog.aio.queueing.shared_letters import sharers_of
from quorumlog.common.text import first_few
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.errors import invalid
from quorumlog.console.figures.queue_rates import Rates
from quorumlog.console.handlers import amqp, connections, jobs
from quorumlog.console.handlers.editing import Edit
from quorumlog.console.handlers.operating import guard_of, preview_json, warnings_json, with_losses
from quorumlog.core.queues.setting_kinds import COUNT, QUEUE, TAGS
from quorumlog.core.queues.settings import SETTING_NAMES, SETTINGS, QueueChanges, info_of
from quorumlog.errors import Retriable
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.operations.messages.routes import Routes, dead_letter_route
from quorumlog.tools.operations.messages.sending import plain_tags
from quorumlog.tools.operations.queue_counts import CountedQueue, Watcher, describe_queue, list_queues
from quorumlog.tools.operations.queues import alter_queue, create_queue, delete_queue, read_for_altering, resume_queue
from quorumlog.util.clock import monotonic, wall_ms

SETTING_PARAMETERS: Final = " ".join(SETTING_NAMES)
_COUNTING_SECONDS: Final = 2.0
_COUNTS: Final = ("ready", "leased", "delayed", "dead", "workers", "oldest_age")


def _watcher(account: Account) -> Watcher:
    return Watcher(account.letters, lambda queues: account.rates.record(queues, monotonic(), wall_ms()))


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


def _with_rows(queues: Mapping[str, QueueActivity]) -> set[str]:
    """As in `top`, a plain dead-letter queue appears as the `dead` count of its source, if it has only one."""
    targets = {queue.dead_letters for queue in queues.values()} - sharers_of(queues).keys()
    return {
        name for name, one in queues.items() if name not in targets or one.amqp or one.consumers or one.dead_letters
    }


async def count_listed(account: Account) -> int | None:
    """Return how many rows `list_all` has; None if the cluster does not tell at once."""
    with suppress(Retriable):
        queues = await account.client.activity.queues(timeout=_COUNTING_SECONDS)
        return len(_with_rows({unique_name(queue): queue for queue in queues}))
    return None


async def list_all(account: Account, arguments: Arguments) -> Json:
    """Return the queues. Counts are null where they cannot be had, as for a queue without a leader."""
    listed = (await list_queues(account.client, guard_of(arguments), watching=_watcher(account))).value
    queues = {counted.fields["name"]: counted.activity for counted in listed if counted.activity}
    with_rows = _with_rows(queues)
    lost = await _without_dead_letter_exchange(account, queues.values())
    rows = (
        {
            "name": queue.name,
            "vhost": queue.vhost,
            "queue": counted.fields["name"],
            "stored_as": queue.stored_as,
            "topic": queue.topic,
            **{count: counted.fields[count] for count in _COUNTS},
            "dead_letter_exchange_missing": queue.queue_id in lost,
            **_rates(account, queue),
            "features": _features(queue),
            "policy": queue.amqp and queue.amqp.policy,
            "problem": queue.problem,
            "limited_by": queue.limited_by,
        }
        for counted in listed
        if (queue := counted.activity)
        and arguments.vhost() in (None, queue.vhost)
        and counted.fields["name"] in with_rows
    )
    page = arguments.page(rows, "name", "queue", "vhost")
    vhosts = sorted({"/", *(queue.vhost for queue in queues.values())})
    answered = {queue.queue_id for queue in queues.values() if queue.complete}
    account.monitor.answers.note("queue", answered, (queue.queue_id for queue in queues.values()), monotonic())
    return {"queues": page, "vhosts": vhosts, "unknown": _unknown(account, listed)}


def _unknown(account: Account, queues: Iterable[CountedQueue]) -> list[Json]:
    """Return one entry for all queues with the same gap, with the time since their leaders last answered."""
    names = defaultdict[tuple[str, str], list[str]](list)
    silent_ids = defaultdict[tuple[str, str], list[int | None]](list)
    for queue in queues:
        if (gap := queue.gap) is not None:
            names[gap.what, gap.reason].append(queue.fields["amqp_name"])
            silent_ids[gap.what, gap.reason].append(gap.silent_queue_id)
    entries = []
    for (what, reason), ids in silent_ids.items():
        entries += account.monitor.answers.unknown("queue", ids, f"{what} of {first_few(names[what, reason])}", reason)
    return entries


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


async def describe(account: Account, arguments: Arguments, name: str) -> Json:
    """Return a queue's settings, counts and rates."""
    result = await describe_queue(
        account.client, guard_of(arguments), name, arguments.vhost(), watching=_watcher(account)
    )
    counted = result.value
    queue = counted.activity
    if queue is not None and queue.complete:
        account.monitor.answers.note_one("queue", queue.queue_id, monotonic())
    return {
        **counted.fields,
        "unknown": _unknown(account, [counted]),
        "shares_dead_letters_with": counted.shares_dead_letters_with,
        "dead_letter_exchange_missing": bool(queue and await _without_dead_letter_exchange(account, [queue])),
        **_rates(account, queue),
        "consumers": queue.consumers if queue and queue.complete else counted.fields["workers"],
        "features": _features(queue) if queue else [],
        "dying": queue.dying if queue and queue.complete else None,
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
    result["plain_tags"] = plain_tags(result["tags"] or ())
    result["consumer_count"] = result["consumers"]
    if tab == "consumers":
        consumers = await connections.consumers_of(account, arguments, name, vhost)
        result |= consumers | {"unknown": result["unknown"] + consumers["unknown"]}
    elif tab == "job":
        result |= await jobs.tab(account, arguments, result["name"])
    elif tab == "bindings" or (tab == "dead" and result["amqp"]):
        topology = await account.client.amqp.describe(timeout=TIMEOUT)
        if tab == "dead":
            route = dead_letter_route(result["amqp"]["arguments"])
            chosen = Routes(topology, vhost).bindings_for(*route) if route else []
        else:
            own = vhost, "queue", name
            chosen = [one for one in topology.bindings if (one.vhost, one.destination_type, one.destination) == own]
        result["bindings"] = arguments.page(map(amqp.binding_json, chosen))
        await label_owners(account.cluster, result["bindings"]["items"], TIMEOUT)
    return result


def _settings(arguments: Arguments) -> QueueChanges:
    """They are written as on the command line, or as `describe` returns them; but a `ttl` needs its unit."""
    settings: dict[str, Any] = {}
    for setting in SETTINGS:
        value = arguments.given.get(setting.name, "")
        text = ",".join(map(str, value)) if isinstance(value, list) else str(value).strip()
        if (setting.kind is TAGS and isinstance(value, list)) or (setting.kind is QUEUE and value is True):
            settings[setting.name] = value
        elif value is None or (value is False and setting.kind is not COUNT):  # for a count, it could also mean 0
            settings[setting.name] = None
        elif text:
            if setting.kind in (TAGS, QUEUE) and not isinstance(value, str):
                raise invalid(f"{setting.name} must be a string")
            try:
                settings[setting.name] = setting.parse(text)
            except ValueError as error:
                raise invalid(f"{setting.name}: {error}") from None
    return cast("QueueChanges", settings)


def _remember(arguments: Arguments) -> str | None:
    text = arguments.text("remember", "").strip()
    return None if text.lower() in ("", "none") else text


async def create(account: Account, arguments: Arguments) -> Json:
    """Create a work queue."""
    result = await create_queue(
        account.client,
        guard_of(arguments),
        arguments.text("name").strip(),
        _settings(arguments),
        topic=arguments.text("topic", "").strip() or None,
        start=arguments.choice("start", ("earliest", "earliest-local", "latest")),
        partitions=arguments.number("partitions", 1),
        priorities=arguments.number("priorities") or 0,
        ordered_by=arguments.given.get("ordered_by") or None,
        follow_retention=arguments.flag("follow_retention"),
        remember=_remember(arguments),
    )
    return asdict(result.value)


async def alter(account: Account, arguments: Arguments, name: str) -> Json:
    """Change the settings that are given."""
    if not (settings := _settings(arguments)):
        raise invalid("no setting was changed", f"the settings are: {', '.join(SETTING_NAMES)}")
    guard = guard_of(arguments)
    change = partial(alter_queue, account.client, guard, name, arguments.vhost(), settings)

    async def read() -> pb.Queue:
        return (await read_for_altering(account.client, guard, name, arguments.vhost())).value

    edit = Edit(arguments, f"queue {name!r}", settings, read, lambda queue: asdict(info_of(queue)))
    if guard.dry_run:
        old = await edit.current()
        result = await change()
        plan = {"name": result.value.stored_as, "effects": [], "confirmed": edit.confirmed(old)}
        return with_losses(plan, preview_json(guard, result))
    info = (await edit.apply(lambda old: change(expected=old.policy))).value.info
    assert info is not None
    return asdict(info)


async def resume(account: Account, arguments: Arguments, name: str) -> Json:
    """End the pauses that jobs have asked for."""
    result = await resume_queue(account.client, guard_of(arguments), name, arguments.vhost())
    return {"ended": result.value} | warnings_json(result)


async def delete(account: Account, arguments: Arguments, name: str) -> Json:
    """Delete a queue with its messages."""
    guard = guard_of(arguments)
    result = await delete_queue(account.client, guard, name, arguments.vhost())
    return {"deleted": not guard.dry_run} | preview_json(guard, result)
