"""Finds, redrives and removes the messages of a queue. A name is looked up as in `find_queue`."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.client import Client
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing import losses
from quorumlog.aio.queueing.names import find_queue, is_stream, is_work_queue, stored_as
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.aio.queueing.redrive import find_dead_letters
from quorumlog.aio.queueing.scan import Match, OnProgress, Scan
from quorumlog.core.filters import PARTS
from quorumlog.errors import InvalidRequest, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Record
from quorumlog.tools.operations.action import Guard, Result, check_losses, check_shown
from quorumlog.tools.operations.counted import CountedElsewhere
from quorumlog.tools.operations.previews import Loss, Preview
from quorumlog.tools.operations.queue_names import target_named
from quorumlog.tools.operations.queue_steps import Steps, Taken, take_in_steps


@dataclass(frozen=True, slots=True)
class Choice:
    """Messages that the client searches for in one go. By default, all."""

    match: Match = field(default_factory=Match)
    offsets: Sequence[tuple[int, int]] | None = None
    """Pairs of partition and offset."""
    progress: OnProgress | None = None

    @property
    def selects(self) -> bool:
        """False if these are all messages."""
        return self.offsets is not None or any(part in self.match for part in PARTS)


@dataclass(frozen=True, slots=True)
class OpenedQueue:
    """A queue that the caller reads page by page."""

    remote: RemoteQueue
    has_dead_letter_exchange: bool


@dataclass(frozen=True, slots=True)
class Purged:
    """The outcome of `purge_queue`."""

    taken: Taken
    is_work_queue: bool = True
    staying: str | None = None
    """Tells of messages that the user may have expected to go too."""


async def peek_queue(
    client: Client, guard: Guard, name: str, vhost: str | None, choice: Choice, limit: int
) -> Result[list[Record]]:
    """Return unsettled messages by partition and offset, without leasing them."""
    stored = stored_as(await find_queue(client.activity, name, vhost, guard.timeout, anywhere=True), name)
    return Result(
        await client.queues.peek(stored, limit=limit, progress=choice.progress, timeout=guard.timeout, **choice.match)
    )


async def open_queue(
    client: Client, guard: Guard, name: str, vhost: str | None, *, anywhere: bool = True
) -> Result[OpenedQueue]:
    """Find a queue, by default as `peek_queue` does."""
    queue = await find_queue(client.activity, name, vhost, guard.timeout, anywhere=anywhere)
    remote = await RemoteQueue.find(client._cluster, stored_as(queue, name), Deadline(guard.timeout))
    return Result(OpenedQueue(remote, bool(queue and queue.amqp and "x-dead-letter-exchange" in queue.amqp.arguments)))


async def open_dead_letters(client: Client, guard: Guard, queue: RemoteQueue) -> Result[RemoteQueue]:
    """Find the dead-letter queue of a queue that has one."""
    return Result(await RemoteQueue.find(client._cluster, queue.queue.policy.dead_letters, Deadline(guard.timeout)))


async def require_same_queue(client: Client, guard: Guard, name: str, vhost: str | None, queue_id: str) -> None:
    """Raise CountedElsewhere if the queue was created again, because its offsets then name other messages."""
    if str((await open_queue(client, guard, name, vhost)).value.remote.queue.queue_id) != queue_id:
        message = f"nothing was changed, because queue {name!r} was created again since this message was listed"
        raise CountedElsewhere(message, hint="list its messages again", code="INVALID_REQUEST")


async def purge_queue(
    client: Client,
    guard: Guard,
    name: str,
    vhost: str | None,
    choice: Choice | Steps,
    *,
    retrying: bool = False,
    delayed: bool = False,
) -> Result[Purged]:
    """Drop messages that are ready; `retrying` and `delayed` are as in `queues.purge`. `Steps` find no delayed ones."""
    queue = await find_queue(client.activity, name, vhost, guard.timeout)
    if queue is not None and not is_work_queue(queue):
        return await _purge_amqp_queue(client, guard, queue, choice)
    stored = stored_as(queue, name)
    call = losses.purge_queue(stored, retrying=retrying, delayed=delayed)
    is_filtered = isinstance(choice, Choice) and choice.selects and choice.offsets is None
    is_confirmed = guard.confirm is not None and not guard.dry_run
    if is_confirmed and not is_filtered:
        if choice.selects:
            raise InvalidRequest("a purge of these messages takes no confirmation", hint="leave it out")
        await check_losses(client, guard, call)
    notices: list[str] = []
    if isinstance(choice, Steps):
        remote = await RemoteQueue.find(client._cluster, stored, Deadline(guard.timeout))
        request = pb.RedriveQueueRequest(queue=stored, single=True, discard=True)
        taken = await take_in_steps(guard, remote, request, choice, spare_retrying=not retrying)
    elif is_confirmed and is_filtered:
        count = await client.queues._purge_approved(
            stored,
            Scan(choice.match, choice.progress, guard.timeout),
            lambda count: _preview_of_matches(call, name, choice, count).require(guard.confirm, guard.confirm_option),
            retrying=retrying,
            delayed=delayed,
            on_notice=notices.append,
        )
        taken = Taken(count, next(iter(notices), None))
    else:
        count = await client.queues.purge(
            stored,
            retrying=retrying,
            delayed=delayed,
            offsets=choice.offsets,
            dry_run=guard.dry_run,
            progress=choice.progress,
            on_notice=notices.append,
            timeout=guard.timeout,
            **choice.match,
        )
        taken = Taken(count, next(iter(notices), None))
    preview = None
    if guard.dry_run and not choice.selects and not taken.more:
        preview = await check_losses(client, guard, call)
    elif guard.dry_run and is_filtered and isinstance(choice, Choice):
        preview = _preview_of_matches(call, name, choice, taken.count)
    purged = Purged(taken)
    if isinstance(choice, Steps):
        is_explained = guard.dry_run or bool(choice.counted)  # such a dry run counts what stays
    else:
        is_explained = choice.offsets is not None or (guard.dry_run and not choice.selects)
    if is_explained:
        return Result(purged, preview)
    try:
        staying = await _staying(client, guard, stored, selects=choice.selects, retrying=retrying, delayed=delayed)
    except QuorumlogError as error:  # the purge is done, and must not look as if it had failed
        return Result(purged, preview, unknown=[{"what": f"which messages stay in {name}", "reason": error.message}])
    return Result(Purged(taken, staying=staying), preview)


def _preview_of_matches(call: losses.Call, name: str, choice: Choice, count: int) -> Preview:
    matches = Loss(kind=Loss.JOBS, owner=Loss.QUEUE, name=name, count=count, is_named=True)
    return Preview(call, [matches], subject=[choice.match.get(part) for part in PARTS])


async def _staying(
    client: Client, guard: Guard, name: str, *, selects: bool, retrying: bool, delayed: bool
) -> str | None:
    """Only the queue itself is asked: its dead-letter queue may be hidden, or lack a leader."""
    deadline = Deadline(guard.timeout)
    stats = await (await RemoteQueue.find(client._cluster, name, deadline)).stats(deadline)
    leased_count = sum(partition.leased for partition in stats)
    delayed_count = sum(partition.delayed for partition in stats)
    if not selects and (leased_count or delayed_count):
        return f"{leased_count} leased and {delayed_count} delayed messages stay"
    if leased_count or (delayed_count and not delayed):
        kinds = "running" if delayed else "running and delayed" if retrying else "running, retrying and delayed"
        return f"{kinds} messages stay even if they match"
    return None


async def _purge_amqp_queue(
    client: Client, guard: Guard, queue: QueueActivity, choice: Choice | Steps
) -> Result[Purged]:
    if choice.selects:
        hint = "only a durable queue takes a filter or an offset"
        raise InvalidRequest(f"queue {queue.name!r} is transient or a stream", hint=hint, code="INVALID_REQUEST")
    if is_stream(queue):  # a node refuses too, but a dry run does not ask it
        message = f"queue {queue.name!r} is a stream, which cannot be purged"
        raise InvalidRequest(message, hint="limit it with a policy, or delete it", code="INVALID_REQUEST")
    count = queue.ready
    ready = Loss(kind=Loss.JOBS, owner=Loss.QUEUE, name=queue.name, count=count, is_named=True)
    preview = check_shown(guard, rows=[ready])
    if not guard.dry_run:
        count = await client.amqp.purge_queue(queue.name, vhost=queue.vhost, timeout=guard.timeout)
    return Result(Purged(Taken(count), is_work_queue=False), preview)


async def redrive_queue(
    client: Client,
    guard: Guard,
    name: str,
    vhost: str | None,
    choice: Choice | Steps,
    *,
    to: str | None = None,
    limit: int | None = None,
    rate: float | None = None,
) -> Result[Taken]:
    """Move a queue's dead letters back into it, or copy them `to` a queue or topic. `Steps` take no `rate`."""
    queue = await find_queue(client.activity, name, vhost, guard.timeout)
    stored = stored_as(queue, name)
    if isinstance(choice, Steps) and choice.died_in == stored:  # a redrive takes only the queue's own letters anyway
        choice = replace(choice, died_in="")
    if to:
        # A queue without dead letters of its own holds those of a dead-letter exchange.
        is_holder = (queue is not None and not queue.dead_letters) or (
            isinstance(choice, Steps) and bool(choice.died_in)
        )
        to = await target_named(client, queue, to, guard.timeout, is_holder=is_holder)
    if isinstance(choice, Steps):
        return Result(await _redrive_in_steps(client, guard, stored, choice, to or "", limit or math.inf))
    count = await client.queues.redrive(
        stored,
        limit=limit,
        rate=rate,
        to=to,
        offsets=choice.offsets,
        dry_run=guard.dry_run,
        progress=choice.progress,
        timeout=guard.timeout,
        **choice.match,
    )
    return Result(Taken(count))


async def _redrive_in_steps(client: Client, guard: Guard, name: str, steps: Steps, to: str, limit: float) -> Taken:
    deadline = Deadline(guard.timeout)
    if steps.died_in and to:
        origin = name
        dead = await RemoteQueue.find(client._cluster, name, deadline)
    else:
        origin = steps.died_in or name
        dead = await find_dead_letters(client._cluster, origin, to, deadline, or_itself=steps.selects and bool(to))
        if steps.died_in and dead.queue.name != name:
            message = f"{name!r} is not the dead-letter queue of {origin!r}"
            raise InvalidRequest(message, hint="name a target with to", code="INVALID_REQUEST")
    request = pb.RedriveQueueRequest(queue=origin, to=to, single=dead.queue.name == origin)
    return await take_in_steps(guard, dead, request, steps, limit=limit)


async def retry_dead_letter(
    client: Client, guard: Guard, name: str, vhost: str | None, *, partition: int, offset: int, to: str | None
) -> Result[Taken]:
    """Move one dead letter out of the queue that holds it. The count is 0 if it is not there."""
    queue = await find_queue(client.activity, name, vhost, guard.timeout)
    if to:
        to = await target_named(client, queue, to, guard.timeout, is_holder=True)
    is_found = await client.queues.retry_dead_letter(
        stored_as(queue, name), offset, partition=partition, to=to, dry_run=guard.dry_run, timeout=guard.timeout
    )
    return Result(Taken(int(is_found)))


async def delete_dead_letter(
    client: Client, guard: Guard, name: str, vhost: str | None, *, partition: int, offset: int
) -> Result[Taken]:
    """Drop one dead letter from the queue that holds it. The count is 0 if it is not there."""
    stored = stored_as(await find_queue(client.activity, name, vhost, guard.timeout), name)
    notices: list[str] = []
    is_found = await client.queues.delete_dead_letter(
        stored, offset, partition=partition, dry_run=guard.dry_run, on_notice=notices.append, timeout=guard.timeout
    )
    return Result(Taken(int(is_found), next(iter(notices), None)))
