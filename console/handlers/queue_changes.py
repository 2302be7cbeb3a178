"""Redrives and purges messages: all, those that a search finds, or those that a dry run has counted."""

import math
from contextlib import aclosing
from typing import Final

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing import losses
from quorumlog.aio.queueing.erasure import erasure_notice
from quorumlog.aio.queueing.names import is_work_queue, stored_as
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.aio.queueing.redrive import Redrive, find_dead_letters
from quorumlog.aio.queueing.scan import Scan
from quorumlog.aio.queueing.search import end_of
from quorumlog.aio.queueing.selection import Selection
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import OFFSET_MAX, Arguments, Json, whole_number
from quorumlog.console.counted import Counted
from quorumlog.console.errors import HttpError, invalid, not_found
from quorumlog.console.handlers.losses import check_losses
from quorumlog.console.handlers.queues import find
from quorumlog.console.queue_walk import QueueWalk
from quorumlog.console.viewing import View
from quorumlog.core.filters import PARTS
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.operations.queue_names import target_named

_SEARCH: Final = (*PARTS, "error", "error_text")
_SELECTING: Final = (*_SEARCH, "died_in", "selection")
PARAMETERS: Final = " ".join(("vhost", *_SELECTING, "dry_run", "cursor"))


async def redrive(account: Account, arguments: Arguments, name: str) -> Json:
    """Move a queue's dead letters back into it, or copy them `to` a topic. With `died_in`, `name` holds them."""
    limit = arguments.number("limit", 1)
    to = arguments.text("to", "")
    selects = _selects(arguments)
    queue = await find(account, arguments, name)
    name = stored_as(queue, name)
    died_in = arguments.text("died_in", "")
    if to:
        is_holder = bool(died_in) or (queue is not None and not queue.dead_letters)
        to = await target_named(account.client, queue, to, TIMEOUT, is_holder=is_holder)
    deadline = Deadline(TIMEOUT)
    if not (selects or arguments.flag("dry_run")):
        return {"redriven": await account.client.queues.redrive(name, limit=limit, to=to or None, timeout=TIMEOUT)}
    if died_in and to:
        dead = await RemoteQueue.find(account.cluster, name, deadline)
    else:
        dead = await find_dead_letters(account.cluster, died_in or name, to, deadline, or_itself=selects and bool(to))
        if died_in and dead.queue.name != name:
            raise invalid(f"{name!r} is not the dead-letter queue of {died_in!r}", "name a target with to")
        name = died_in or name
    request = pb.RedriveQueueRequest(queue=name, to=to, single=dead.queue.name == name)
    return await _change(account, arguments, dead, request, "redriven")


async def purge(account: Account, arguments: Arguments, name: str) -> Json:
    """Drop the messages that are ready; with `retrying` also those that wait for a retry."""
    selects = _selects(arguments)
    dry_run = arguments.flag("dry_run")
    queue = await find(account, arguments, name)
    if queue is not None and not is_work_queue(queue):
        if selects or "offset" in arguments.given:
            raise invalid("single messages cannot be removed from a stream or a transient queue")
        if dry_run:
            return {"purged": queue.ready, "dry_run": True, "selection": None, "more": False}
        return {"purged": await account.client.amqp.purge_queue(queue.name, vhost=queue.vhost, timeout=TIMEOUT)}
    name = stored_as(queue, name)
    retrying = arguments.flag("retrying")
    notices = list[str]()
    one = [_place(arguments)] if arguments.given.keys() & {"partition", "offset"} else None
    if one and selects:
        raise invalid("give either an offset, or a filter or selection")
    if not one and (selects or dry_run):
        found = await RemoteQueue.find(account.cluster, name, Deadline(TIMEOUT))
        request = pb.RedriveQueueRequest(queue=name, single=True, discard=True)
        result = await _change(account, arguments, found, request, "purged")
        if selects or result["more"]:
            return result
        return result | await check_losses(
            account, arguments, losses.purge_queue(name, retrying=retrying, delayed=False)
        )
    queues = account.client.queues
    purged = await queues.purge(
        name, retrying=retrying, offsets=one, dry_run=dry_run, on_notice=notices.append, timeout=TIMEOUT
    )
    return {"purged": purged, **({"dry_run": True} if dry_run else {}), **_notice(*notices)}


def _selects(arguments: Arguments) -> bool:
    """Whether the request is for some messages only. An unset variable in a script must not select all."""
    given = [name for name in _SELECTING if name in arguments.given]
    for name in given:
        texts = arguments.texts(name)
        if not texts or not all(text if name == "key" else text.strip() for text in texts):
            raise invalid(f"{name} is empty", "give it a value; to act on all messages, leave it out")
    if "selection" in given and (arguments.flag("dry_run") or set(given) & set(_SEARCH)):
        raise invalid("a selection takes no filter and no dry_run", "they belong in the request that counts")
    if "cursor" in arguments.given and not arguments.flag("dry_run"):
        raise invalid("cursor needs dry_run")
    return bool(given)


async def _change(
    account: Account, arguments: Arguments, queue: RemoteQueue, request: pb.RedriveQueueRequest, verb: str
) -> Json:
    view = View(account, arguments)
    scan = Scan({}, None, TIMEOUT, long=True)
    view.filter.refuse_empty()
    walk = QueueWalk(queue, view, arguments, counting=True)
    spare_retrying = request.discard and not arguments.flag("retrying")
    selection = Selection(queue, request, scan, None, spare_retrying=spare_retrying)
    limit = arguments.number("limit", 1) or math.inf
    dry_run = arguments.flag("dry_run")
    await selection.check()
    counted = Counted(queue_id := str(queue.queue.queue_id))
    if dry_run:
        await _count(walk, selection, counted, limit)
        while walk.more and counted.count < limit and not arguments.has("cursor"):
            await _count(walk, selection, counted, limit)
        found = {verb: counted.count, "dry_run": True, "selection": str(counted)}
        return found | walk.progress() | {"more": walk.more and counted.count < limit}
    if given := arguments.text("selection", ""):
        counted = Counted.parse(given, queue_id, queue.partitions)
    # All ends first: a redriven message may die again into another partition.
    ends = {one: await end_of(queue, one, scan) for one in (counted.runs if given else range(queue.partitions))}
    moving = Redrive(queue, TIMEOUT, limit)
    more = True
    while more:
        if not given:
            await _count(walk, selection, counted := Counted(queue_id), limit)
        for partition in counted.runs:
            for offsets in counted.batches(partition, ends[partition]):
                await selection.take(moving, partition, offsets)
        more = not given and walk.more and not moving.at_limit
    notice = await erasure_notice(queue, selection.last) if (done := moving.result()) and request.discard else None
    return {verb: done, **view.unreadable_json(), **_notice(notice)}


async def _count(walk: QueueWalk, selection: Selection, counted: Counted, limit: float) -> None:
    async with aclosing(walk.matches()) as matches:
        async for record, _ in matches:
            if selection.can_take(record):
                counted.add(record.partition, record.offset)
                if counted.count >= limit:
                    return


def _notice(text: str | None = None) -> Json:
    return {"notice": text} if text else {}


async def retry_dead_letter(account: Account, arguments: Arguments, name: str) -> Json:
    """Move one dead letter out of the queue that holds it."""
    (partition, offset) = _place(arguments)
    queue = await find(account, arguments, name)
    to = arguments.text("to", "") or None
    to = to and await target_named(account.client, queue, to, TIMEOUT, is_holder=True)
    name = stored_as(queue, name)
    if not await account.client.queues.retry_dead_letter(name, offset, partition=partition, to=to, timeout=TIMEOUT):
        raise _gone(offset)
    return {"retried": True}


async def delete_dead_letter(account: Account, arguments: Arguments, name: str) -> Json:
    """Drop one dead letter from the queue that holds it."""
    (partition, offset) = _place(arguments)
    name = stored_as(await find(account, arguments, name), name)
    queues = account.client.queues
    notices = list[str]()
    dry_run = arguments.flag("dry_run")
    if not await queues.delete_dead_letter(
        name, offset, partition=partition, dry_run=dry_run, on_notice=notices.append, timeout=TIMEOUT
    ):
        raise _gone(offset)
    return {"deleted": False, "dry_run": True} if dry_run else {"deleted": True, **_notice(*notices)}


def _place(arguments: Arguments) -> tuple[int, int]:
    return arguments.number("partition") or 0, whole_number("offset", arguments.given.get("offset"), 0, OFFSET_MAX)


def _gone(offset: int) -> HttpError:
    return not_found(f"there is no dead letter at offset {offset}", "it may have been retried or deleted already")
