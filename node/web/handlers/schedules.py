"""Cron schedules and delayed messages."""

import asyncio
from contextlib import suppress

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing.people import label_owners
from quorumlog.aio.queueing.delayed import Place, search_delayed
from quorumlog.aio.queueing.scan import WITHHELD, Scan
from quorumlog.aio.queueing.search import record_of
from quorumlog.aio.schedules import CONCURRENT_CALLS
from quorumlog.core.cron import remarks_on
from quorumlog.core.queues.job import headers_of
from quorumlog.errors import NotAuthorized, QuorumlogError
from quorumlog.node.web.accounts import TIMEOUT, Account
from quorumlog.node.web.arguments import OFFSET_MAX, PAGE_ROWS, Arguments, Json, whole_number
from quorumlog.node.web.errors import HttpError, invalid
from quorumlog.node.web.handlers.messages import RESPONSE_BYTES, record_from, searches
from quorumlog.node.web.search import BYTES_MAX, RECORDS_MAX, SECONDS_MAX, size_of
from quorumlog.node.web.viewing import View
from quorumlog.records import Record, Schedule
from quorumlog.tools.forms.descriptions import delayed_json, schedule_json
from quorumlog.tools.forms.text import shortened

SEARCH_PAGE_MAX = 250


async def list_all(account: Account, arguments: Arguments) -> Json:
    """Return the cron schedules of the topics that the user may describe, each with the start of its value."""
    # Asking a partition wakes its Raft group, so the status is used to leave out those without schedules.
    account.monitor.invalidate()
    try:
        sample = (await account.monitor.snapshot()).sample
        replicas = (one.latest for one in sample.partitions.values())
        complete = not sample.examination.failures
        places = [(one.topic, one.partition) for one in replicas if one.schedules]
    except NotAuthorized:
        topics = await account.client.topics.list(timeout=TIMEOUT)
        complete = True
        places = [(topic.name, one.partition) for topic in topics for one in topic.partitions]
    found: list[Schedule] = []
    deadline = Deadline(TIMEOUT)

    async def ask() -> None:
        while places:
            with suppress(NotAuthorized):
                found.extend(await account.client.schedules._of_partition(*places.pop(), deadline))

    await asyncio.gather(*(ask() for _ in range(CONCURRENT_CALLS)))
    page = arguments.page(
        (schedule_json(one) | {"preview": None, "found": one} for one in sorted(found)), "name", "topic"
    )
    rows = [(row, row.pop("found")) for row in page["items"]]

    async def preview() -> None:
        while rows and not deadline.passed:
            row, schedule = rows.pop()
            with suppress(QuorumlogError):  # the list is shown without this preview
                if (record := await account.client.schedules._record(schedule, deadline)) is not None:
                    row["preview"] = shortened(record.value)

    await asyncio.gather(*(preview() for _ in range(CONCURRENT_CALLS)))
    await label_owners(account.cluster, page["items"], TIMEOUT)
    return {"schedules": page, "complete": complete}


async def put(account: Account, arguments: Arguments) -> Json:
    """Create or replace a schedule."""
    record = record_from(arguments)
    schedule = await account.client.schedules.put(
        arguments.text("name").strip(),
        arguments.text("topic").strip(),
        record.value,
        cron=arguments.text("cron"),
        zone=arguments.text("zone", "UTC"),
        key=record.key,
        headers=record.headers,
        timeout=TIMEOUT,
    )
    return schedule_json(schedule) | _remarks(arguments)


def _remarks(arguments: Arguments) -> Json:
    remarks = remarks_on(arguments.text("cron", ""))
    return {"warnings": remarks} if remarks else {}


async def alter(account: Account, arguments: Arguments, topic: str, name: str) -> Json:
    """Pause or resume a schedule, or change its rule, zone or value. The rest stays."""
    schedules = account.client.schedules
    deadline = Deadline(TIMEOUT)
    paused = arguments.flag("paused")
    if any(map(arguments.has, ("cron", "zone", "value"))):
        old, *_ = await schedules._find(name, topic, deadline)
        row = await schedules._required_record(old, deadline)
        record = record_of(topic, old.partition, row)
        value = arguments.text("value") if arguments.has("value") else record.value
        cron = arguments.text("cron", old.cron)
        zone = arguments.text("zone", old.zone)
        await schedules.put(
            name,
            topic,
            value,
            cron=cron,
            zone=zone,
            key=record.key,
            headers=headers_of(row),
            skip_if_pending=old.skip_if_pending,
            timeout=TIMEOUT,
        )
    if arguments.has("paused"):
        await (schedules.pause if paused else schedules.resume)(name, topic, timeout=TIMEOUT)
    return schedule_json((await schedules._find(name, topic, Deadline(TIMEOUT)))[0]) | _remarks(arguments)


async def run(account: Account, _: Arguments, topic: str, name: str) -> Json:
    """Send a schedule's record now."""
    await account.client.schedules.run(name, topic, timeout=TIMEOUT)
    return {"ran": True}


async def delete(account: Account, _: Arguments, topic: str, name: str) -> Json:
    """Delete a schedule."""
    return {"deleted": await account.client.schedules.delete(name, topic, timeout=TIMEOUT)}


async def delayed(account: Account, arguments: Arguments, name: str) -> Json:
    """Return a topic's matching delayed messages, the soonest first. A cursor is the place of the next to read."""
    limit = arguments.number("limit", 1, PAGE_ROWS) or PAGE_ROWS
    view = View(account.registry_url, arguments)
    if len(parts := arguments.text("cursor", "0:0:0").split(":")) != len(Place._fields):
        raise invalid("the cursor is not valid", "pass it unchanged from the previous response")
    due_ms, timer_id, partition = (whole_number("a part of the cursor", part, 0, OFFSET_MAX) for part in parts)
    after = Place(due_ms, timer_id, partition - 1)
    page_size = limit + 1
    bound = Deadline(SECONDS_MAX)
    records = list[Json]()
    room = RESPONSE_BYTES
    scanned = 0
    scanned_bytes = 0
    scan = Scan({}, None, TIMEOUT, long=True)

    def result(cursor: str, *, bound_reached: bool = False) -> Json:
        progress = {"scanned": scanned, "bound_reached": bound_reached, **view.unreadable_json()}
        left_out = [WITHHELD] if scan.withheld else []
        return {"records": records, "cursor": cursor, "more": bool(cursor), "left_out": left_out, **progress}

    async with account.searching, searches:
        while True:
            found = await search_delayed(account.cluster, name, after, page_size, scan)
            at_bound = scanned > 0 and (bound.passed or scanned >= RECORDS_MAX or scanned_bytes >= BYTES_MAX)
            for one in found:
                cursor = ":".join(map(str, after := Place.of(one)))
                if at_bound or len(records) == limit or (room <= 0 and view.truncate is None):
                    return result(cursor, bound_reached=at_bound)
                record = Record(name, one.partition, -1, one.due.timestamp(), one.key, one.value, one.headers, -1)
                scanned += 1
                scanned_bytes += size_of(record)
                await view.prepare([record])
                if view.filter and not one.readable:
                    view.filter.unreadable = view.filter.unreadable + 1
                    view.problem = "no permission to read them"
                elif view.filter.matches(record):
                    records.append(view.record_json(record) | delayed_json(one) | {"cursor": cursor})
                    room -= size_of(record)
            if len(found) < page_size:
                return result("")
            page_size = max(PAGE_ROWS, min(SEARCH_PAGE_MAX, RESPONSE_BYTES * scanned // (scanned_bytes + 1)))


async def cancel(account: Account, _: Arguments, handle: str) -> Json:
    """Cancel a delayed message."""
    if not await account.client.cancel(handle, timeout=TIMEOUT):
        raise HttpError(409, "ALREADY_RESOLVED", "it is too late to cancel this message", "it was due already")
    return {"cancelled": True}
