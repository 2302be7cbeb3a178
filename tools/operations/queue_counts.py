"""The settings and counts of queues. A count that cannot be had is None.

A caller that is `watching` asks again every few seconds. For it, a listing takes one request to each node, and nothing
is asked that a node would count as a refusal.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any, Final

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.admin import leaders_seconds
from quorumlog.aio.client import Client
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.queueing import queue_calls
from quorumlog.aio.queueing.names import (
    NO_LEADER_ANSWERS,
    delayed_exchanges,
    description_fields,
    find_queue,
    has_unseen_dead_letters,
    is_work_queue,
    name_fields,
    stored_as,
    unique_name,
)
from quorumlog.aio.queueing.shared_letters import SharedLetters, sharers_of
from quorumlog.core.queues.key_counts import LISTED_KEYS
from quorumlog.core.queues.settings import QueueDescription, description_of, info_of
from quorumlog.errors import NotAuthorized, Retriable, UnknownQueue
from quorumlog.tools.operations.action import Guard, Result, Unknown

POLL_SECONDS: Final = 0.5

type Fields = dict[str, Any]
type ByName = Mapping[str, QueueActivity]


@dataclass(frozen=True, slots=True)
class Watcher:
    """What a caller that is `watching` keeps between its calls."""

    letters: SharedLetters
    """Has what earlier calls have counted."""
    on_sample: Callable[[list[QueueActivity]], None]
    """Gets the counters as they arrive. The result may come seconds later, which would distort a rate."""


@dataclass(frozen=True, slots=True)
class Gap:
    """Counts of a queue that are missing."""

    what: str
    """Either "the counts", or only "the dead letters"."""
    reason: str
    silent_queue_id: int | None = None
    """The queue, or its dead-letter queue, if that lacks a leader."""


@dataclass(frozen=True, slots=True)
class CountedQueue:
    """A queue of any kind."""

    fields: Fields
    """Those of a `QueueDescription`, and `vhost`, `amqp_name` and `stored_as`. `dead` counts only its own letters."""
    activity: QueueActivity | None
    """None if no node has listed it."""
    gap: Gap | None
    shares_dead_letters_with: Sequence[str]

    @property
    def unknown(self) -> list[Unknown]:
        """Its gap, as a result lists it."""
        if self.gap is None:
            return []
        return [{"what": f"{self.gap.what} of {self.fields['amqp_name']}", "reason": self.gap.reason}]


async def list_queues(
    client: Client, guard: Guard, vhost: str | None = None, *, watching: Watcher | None = None
) -> Result[list[CountedQueue]]:
    """List the queues of a virtual host, or of all.

    With `watching`, the settings are None, and no leader is waited for.
    """
    if watching is None:
        found, active = await _with_settings(client, guard, vhost)
    else:
        active = await _activity(client, guard)
        watching.on_sample(list(active.values()))
        found = [(description_fields(queue, active) | name_fields(queue), queue) for queue in active.values()]
    chosen = [(fields, queue) for fields, queue in found if vhost in (None, fields["vhost"])]
    queues = await _finished(client, chosen, active, watching)
    return Result(queues, unknown=[entry for queue in queues for entry in queue.unknown])


async def describe_queue(
    client: Client, guard: Guard, name: str, vhost: str | None = None, *, watching: Watcher | None = None
) -> Result[CountedQueue]:
    """Describe a queue. Without `vhost`, the name may be that of the only such queue in any virtual host."""
    queue = await find_queue(client.activity, name, vhost, guard.timeout, anywhere=True)
    if queue is not None and watching is not None:
        watching.on_sample([queue])
    if queue is not None and not is_work_queue(queue):
        fields = description_fields(queue, {})
    elif queue is not None and watching is not None and await _hides_dead_letters(client, guard, queue):
        fields = await _from_activity(client, guard, queue, {})
    else:
        fields = await _described(client, guard, stored_as(queue, name))
    active = {} if fields["dead"] == 0 else await _activity(client, guard)
    (counted,) = await _finished(client, [(fields | name_fields(queue, name), queue)], active, watching)
    return Result(counted, unknown=counted.unknown)


async def _activity(client: Client, guard: Guard) -> ByName:
    return {unique_name(queue): queue for queue in await client.activity.queues(timeout=guard.timeout)}


async def _with_settings(
    client: Client, guard: Guard, vhost: str | None
) -> tuple[list[tuple[Fields, QueueActivity | None]], ByName]:
    """Return every queue's fields, after a short wait for the leaders of those in `vhost`."""
    settings = {info.name: asdict(info) for info in await client.queues.list(timeout=guard.timeout)}
    for name in await delayed_exchanges(client.amqp, settings):
        settings.pop(name, None)
    waiting = Deadline(leaders_seconds(guard.timeout))
    while True:
        active = await _activity(client, guard)
        if waiting.passed or all(queue.complete for queue in active.values() if vhost in (None, queue.vhost)):
            break
        await asyncio.sleep(POLL_SECONDS)
    found: list[tuple[Fields, QueueActivity | None]] = [
        (description_fields(queue, {}) | name_fields(queue), queue)
        for queue in active.values()
        if not is_work_queue(queue)
    ]
    for name, info in settings.items():
        queue = active.get(name)
        if queue is None or _needs_describing(queue, active):
            with suppress(UnknownQueue):  # deleted meanwhile
                found.append((await _described(client, guard, name, active) | name_fields(queue, name), queue))
        else:
            found.append((description_fields(queue, active) | info | name_fields(queue), queue))
    return found, active


def _needs_describing(queue: QueueActivity, active: ByName) -> bool:
    """Only a description names a problem's partition, and tells a deleted dead-letter queue from a hidden one."""
    holder = active.get(queue.dead_letters or "")
    has_leaders = queue.complete and (holder is None or holder.complete)
    return has_leaders and (bool(queue.problem) or has_unseen_dead_letters(queue, active))


async def _hides_dead_letters(client: Client, guard: Guard, queue: QueueActivity) -> bool:
    if not queue.dead_letters:
        return False
    holders = await client.activity.queues(queue.dead_letters, timeout=guard.timeout)
    return has_unseen_dead_letters(queue, {unique_name(holder): holder for holder in holders})


async def _described(client: Client, guard: Guard, name: str, active: ByName | None = None) -> Fields:
    """A description needs every leader of the queue and of its dead letters, and the permission to describe both."""
    try:
        return _fields_of(await client.queues.describe(name, timeout=leaders_seconds(guard.timeout)))
    except Retriable, NotAuthorized:
        active = active or await _activity(client, guard)
        if name not in active:
            raise
    return await _from_activity(client, guard, active[name], active)


async def _from_activity(client: Client, guard: Guard, queue: QueueActivity, active: ByName) -> Fields:
    (stored,) = await queue_calls.list_queues(client._cluster, unique_name(queue), Deadline(guard.timeout))
    fields = description_fields(queue, active) | asdict(info_of(stored))
    if queue.complete:  # only its dead letters are unknown
        remote = queue_calls.RemoteQueue(client._cluster, stored, queue.partitions)
        with suppress(Retriable):
            stats = await remote.stats(Deadline(leaders_seconds(guard.timeout)), keys=LISTED_KEYS)
            return _fields_of(description_of(stored, stats, [])) | {"dead": fields["dead"]}
    return fields


def _fields_of(description: QueueDescription) -> Fields:
    """Keys become text, as JSON has no bytes."""
    fields = asdict(description)
    for counts in fields["keys"] or ():
        if counts["key"] is not None:
            counts["key"] = counts["key"].decode(errors="backslashreplace")
    return fields


async def _finished(
    client: Client, found: Sequence[tuple[Fields, QueueActivity | None]], active: ByName, watching: Watcher | None
) -> list[CountedQueue]:
    """Count only each queue's own letters in a shared dead-letter queue, and explain what is missing."""
    letters = watching.letters if watching else SharedLetters(client._cluster)
    # Without any queues, `letters` would forget what it has counted.
    own_dead = await letters.dead_counts(active) if active else {}
    sharers = sharers_of(active)
    queues = []
    for fields, queue in found:
        name = fields["name"]
        others = []
        if name in own_dead:
            fields = fields | {"dead": own_dead[name]}
            others = [other for other in sharers[active[name].dead_letters or ""] if other != name]
        gap = _gap(fields, active.get(name, queue), active, is_sure=watching is None)
        queues.append(CountedQueue(fields, queue, gap, others))
    return queues


def _gap(fields: Fields, queue: QueueActivity | None, active: ByName, *, is_sure: bool) -> Gap | None:
    """With `is_sure`, a node has been asked about any dead-letter queue that is not listed."""
    if fields["ready"] is None:
        return Gap("the counts", NO_LEADER_ANSWERS, queue.queue_id if queue else None)
    if fields["dead"] is not None:
        return None
    what = "the dead letters"
    if queue is None or has_unseen_dead_letters(queue, active):
        return Gap(what, "this user may not describe its dead-letter queue" + ("" if is_sure else ", or it is deleted"))
    for needed in (queue, active.get(queue.dead_letters or "", queue)):
        if not needed.complete:
            return Gap(what, NO_LEADER_ANSWERS, needed.queue_id)
    return Gap(what, "the dead-letter queue that it shares is too long to count, or this user may not read it")
