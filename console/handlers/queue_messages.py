"""Searches the messages of a queue, and groups dead letters by error."""

import asyncio
from collections import Counter
from contextlib import aclosing
from typing import Final

from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.console.accounts import Account
from quorumlog.console.arguments import PAGE_ROWS, Arguments, Json
from quorumlog.console.errors import invalid
from quorumlog.console.handlers import schedules
from quorumlog.console.handlers.messages import LIMIT_MAX, RESPONSE_BYTES
from quorumlog.console.handlers.operating import guard_of
from quorumlog.console.queue_walk import QueueWalk, group_of
from quorumlog.console.search import size_of
from quorumlog.console.viewing import View
from quorumlog.errors import NotAuthorized, QuorumlogError, Retriable, UnknownQueue
from quorumlog.tools.notation.records import state_fields
from quorumlog.tools.operations.messages.deaths import Death
from quorumlog.tools.operations.queue_messages import OpenedQueue, open_dead_letters, open_queue

GROUPS_MAX: Final = 1000
_DONE: Final = "end"


async def _open(account: Account, arguments: Arguments, name: str) -> OpenedQueue:
    return (await open_queue(account.client, guard_of(arguments), name, arguments.vhost())).value


async def peek(account: Account, arguments: Arguments, name: str) -> Json:
    """Return unsettled messages by partition and offset, without leasing them."""
    return await _peek(account, arguments, (await _open(account, arguments, name)).remote)


async def _peek(account: Account, arguments: Arguments, queue: RemoteQueue) -> Json:
    limit = arguments.number("limit", 1, LIMIT_MAX) or PAGE_ROWS
    view = View(account, arguments)
    walk = QueueWalk(account, view, arguments, counting=arguments.has("download"))
    records = []
    room = RESPONSE_BYTES
    async with aclosing(walk.matches(queue, LIMIT_MAX if walk.selects else limit)) as matches:
        async for record, appended_ms in matches:
            found = walk.death_of(record)
            death = None if found is None else _death_json(found, view.truncate) | {"time_ms": appended_ms}
            records.append(view.record_json(record) | state_fields(record) | {"dead": death})
            room -= size_of(record)
            if len(records) == limit or room <= 0:
                break
    page = {"records": records, **walk.progress()}
    return page if arguments.has("download") else _marked(page, queue_id=str(queue.queue.queue_id))


def _death_json(death: Death, truncate: int | None) -> Json:
    fields = {"queue": death.queue, "reason": death.reason, "attempts": death.attempts, "error": death.error}
    if death.amqp_history:
        return fields | {"amqp": True}
    return {name: text[:truncate] for name, text in fields.items()}


async def search(account: Account, arguments: Arguments, name: str) -> Json:
    """Return a page each of a queue's messages, its delayed messages and its dead letters."""
    if len(cursors := arguments.text("cursor", ",,").split(",")) != 3:
        raise invalid("the cursor is not valid", "pass it unchanged from the previous response")
    opened = await _open(account, arguments, name)
    queue = opened.remote
    own = queue.queue
    left_out = []
    if opened.has_dead_letter_exchange:
        left_out.append("dead letters that have gone to an exchange: search the queue that holds them")
    if not own.policy.dead_letters:
        cursors[2] = _DONE

    async def unsettled() -> Json:
        page = await _peek(account, arguments.changed(cursor=cursors[0]), queue)
        return _marked(page, queue=own.name)

    async def delayed() -> Json:
        limit = min(arguments.number("limit", 1) or PAGE_ROWS, PAGE_ROWS)
        page = await schedules.delayed(account, arguments.changed(cursor=cursors[1], limit=str(limit)), own.topic)
        return _marked(page, queue=own.name, state="delayed")

    async def dead() -> Json:
        holder = (await open_dead_letters(account.client, guard_of(arguments), queue)).value
        page = await _peek(account, arguments.changed(cursor=cursors[2], died_in=own.name), holder)
        return _marked(page, queue=holder.queue.name, state="dead")

    asked = {at: part() for at, part in enumerate((unsettled, delayed, dead)) if cursors[at] != _DONE}
    pages = []
    for at, page in zip(asked, await asyncio.gather(*asked.values(), return_exceptions=True), strict=True):
        cursors[at] = page["cursor"] if isinstance(page, dict) and page["more"] else _DONE
        is_unavailable = isinstance(page, Retriable) and not arguments.has("download")  # a file cannot say so
        if (
            at
            and isinstance(page, QuorumlogError)
            and (is_unavailable or isinstance(page, NotAuthorized | UnknownQueue))
        ):
            left_out.append(f"{'delayed messages' if at == 1 else 'dead letters'}: {page.message}")
        elif isinstance(page, BaseException):
            raise page
        else:
            pages.append(page)
            left_out += page.get("left_out", [])
    return {
        "records": [record for page in pages for record in page["records"]],
        "cursor": ",".join(cursors),
        **{key: any(page[key] for page in pages) for key in ("more", "bound_reached")},
        **{key: sum(page[key] for page in pages) for key in ("scanned", "unreadable")},
        "unreadable_cause": next((page["unreadable_cause"] for page in pages if page["unreadable"]), None),
        "similar_keys": sorted({key for page in pages for key in page.get("similar_keys", ())}),
        "left_out": left_out,
    }


def _marked(page: Json, **fields: str) -> Json:
    return page | {"records": [record | fields for record in page["records"]]}


async def errors(account: Account, arguments: Arguments, name: str) -> Json:
    """Count the matching dead letters that a queue holds by error and origin, the largest group first."""
    view = View(account, arguments)
    counts = Counter[tuple[str, str, bool]]()
    opened = await _open(account, arguments, name)
    walk = QueueWalk(account, view, arguments, counting=True)
    async for record, _ in walk.matches(opened.remote):
        if death := walk.death_of(record):
            counts[group_of(death), death.queue[:255], bool(death.amqp_history)] += 1
    groups = [
        {"error": error, "died_in": origin, "amqp": amqp, "count": count}
        for (error, origin, amqp), count in counts.most_common(GROUPS_MAX)
    ]
    return {"groups": groups, "total": counts.total(), **walk.progress()}
