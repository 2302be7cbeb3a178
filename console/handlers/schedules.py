"""Cron schedules and delayed messages."""

from functools import partial

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing.people import label_owners
from quorumlog.aio.queueing.delayed import Place, search_delayed
from quorumlog.aio.queueing.scan import WITHHELD, Scan
from quorumlog.aio.queueing.search import record_of
from quorumlog.common.text import first_few
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import OFFSET_MAX, PAGE_ROWS, Arguments, Json, whole_number
from quorumlog.console.errors import HttpError, invalid
from quorumlog.console.handlers.editing import Edit
from quorumlog.console.handlers.messages import LIMIT_MAX, RESPONSE_BYTES, record_from, searches
from quorumlog.console.handlers.operating import guard_of, notice_json, preview_json, warnings_json
from quorumlog.console.handlers.topics import queues_by_topic
from quorumlog.console.monitor import MonitorSnapshot
from quorumlog.console.search import BYTES_MAX, RECORDS_MAX, SECONDS_MAX, size_of
from quorumlog.console.viewing import View
from quorumlog.core.handles import Handle
from quorumlog.errors import NotAuthorized
from quorumlog.records import Record, Schedule
from quorumlog.tools.diagnosis.partitions import Partition
from quorumlog.tools.notation.descriptions import delayed_json, header_previews, schedule_json
from quorumlog.tools.notation.records import content_fields
from quorumlog.tools.notation.text import shortened
from quorumlog.tools.operations.action import Guard, Result
from quorumlog.tools.operations.queue_names import destination_named
from quorumlog.tools.operations.schedules import (
    NewSchedule,
    StoredSchedule,
    cancel_delayed,
    delete_schedule,
    find_schedule,
    put_schedule,
    read_schedule,
    readable_record,
    readable_records,
    revise_schedule,
    schedules_in,
)

SEARCH_PAGE_MAX = 250


async def list_all(account: Account, arguments: Arguments) -> Json:
    """Return the cron schedules of the topics that the user may describe, each with the start of its record."""
    # Asking a partition wakes its Raft group, so the status is used to leave out those without schedules.
    account.monitor.invalidate()
    try:
        snapshot = await account.monitor.snapshot()
        partitions = [one for one in snapshot.sample.partitions.values() if one.latest.schedules]
        places = [(one.latest.topic, one.latest.partition) for one in partitions if one.leader is not None]
        missing = _missing_partitions(account, snapshot, partitions)
    except NotAuthorized:
        topics = await account.client.topics.list(timeout=TIMEOUT)
        places = [(topic.name, one.partition) for topic in topics for one in topic.partitions if one.leader]
        missing = [
            f"{topic.name} partition {one.partition}" for topic in topics for one in topic.partitions if not one.leader
        ]
    deadline = Deadline(TIMEOUT)
    found, silent = await schedules_in(account.client, places, deadline)
    missing += [f"{topic} partition {number}" for topic, number in silent]
    what = f"the schedules of {first_few(sorted(missing))}"
    unknown = account.monitor.answers.unknown("schedules", missing, what, "no leader answers")
    queues = await queues_by_topic(account) if found else {}
    page = arguments.page(
        (_listed(one, queues.get(one.topic)) for one in sorted(found)), "name", "topic", "display_name", "vhost"
    )
    records = await readable_records(account.client, [row.pop("found") for row in page["items"]], deadline)
    for row, record in zip(page["items"], records, strict=True):
        if record is not None:
            row["preview"] = shortened(record.value)
            row["key_preview"] = shortened(record.key) if record.HasField("key") else None
            row["header_previews"] = header_previews(record)
    await label_owners(account.cluster, page["items"], TIMEOUT)
    return {"schedules": page, "complete": not unknown, "unknown": unknown}


def _listed(schedule: Schedule, queue: Json | None) -> Json:
    return schedule_json(schedule) | {
        "display_name": queue["name"] if queue else schedule.topic,
        "vhost": queue["vhost"] if queue else None,
        "preview": None,
        "key_preview": None,
        "header_previews": [],
        "found": schedule,
    }


def _missing_partitions(account: Account, snapshot: MonitorSnapshot, partitions: list[Partition]) -> list[str]:
    """`partitions` are those that are known to have schedules. One whose replicas are all silent may have some too."""
    sample = snapshot.sample
    reported = {(one.latest.topic, one.latest.partition) for one in sample.partitions.values()}
    counts = sample.examination.outline.partition_counts
    missing = [
        f"{topic} partition {number}"
        for topic in counts
        for number in range(counts[topic])
        if (topic, number) not in reported
    ]
    missing += [one.name for one in partitions if one.leader is None]
    led = (one.name for one in partitions if one.leader is not None)
    account.monitor.answers.note("schedules", led, missing, sample.at)
    return missing


async def put(account: Account, arguments: Arguments) -> Json:
    """Create a schedule, or without `only_new` also replace one."""
    record = record_from(arguments)
    guard = guard_of(arguments)
    name = arguments.text("name").strip()
    topic = (await destination_named(account.client, arguments.text("topic"), arguments.vhost(), TIMEOUT)).topic
    if arguments.flag("only_new") and (await find_schedule(account.client, guard, name, topic)).value:
        raise HttpError(
            409, "SCHEDULE_EXISTS", f"there is a schedule {name!r} already", "edit it, or choose another name"
        )
    new = NewSchedule(
        name=name,
        topic=arguments.text("topic"),
        vhost=arguments.vhost(),
        cron=arguments.text("cron"),
        zone=arguments.text("zone", "UTC"),
        value=record.value,
        key=record.key,
        headers=record.headers,
    )
    result = await put_schedule(account.client, guard, new)
    assert result.value is not None
    return schedule_json(result.value) | warnings_json(result) | notice_json(result)


async def _read(account: Account, topic: str, name: str) -> StoredSchedule:
    return (await read_schedule(account.client, Guard(TIMEOUT), name, topic)).value


def _stored_json(stored: StoredSchedule) -> Json:
    content = content_fields(record_of(stored.schedule.topic, stored.schedule.partition, stored.record))
    return schedule_json(stored.schedule) | dict.fromkeys(("value", "value_base64", "key", "key_base64")) | content


async def describe(account: Account, _: Arguments, topic: str, name: str) -> Json:
    """Return a schedule with its whole record."""
    return _stored_json(await _read(account, topic, name))


async def alter(account: Account, arguments: Arguments, topic: str, name: str) -> Json:
    """Pause or resume a schedule, or change its rule, zone or value. The rest stays."""
    schedules = account.client.schedules
    guard = guard_of(arguments)
    paused = arguments.flag("paused")
    fields = [one for one in ("cron", "zone") if arguments.has(one)]
    if arguments.given.get("value") is not None:
        fields += ["value", "value_base64"]

    async def write(old: StoredSchedule) -> Result[None]:
        return await revise_schedule(
            account.client,
            guard,
            old,
            cron=arguments.text("cron", "") or None,
            zone=arguments.text("zone", "") or None,
            value=arguments.text("value", "").encode() if "value" in fields else None,
        )

    warnings = {}
    if fields:
        read = partial(_read, account, topic, name)
        warnings = warnings_json(await Edit(arguments, f"schedule {name!r}", fields, read, _stored_json).apply(write))
    if arguments.has("paused"):
        await (schedules.pause if paused else schedules.resume)(name, topic, timeout=TIMEOUT)
    if (schedule := (await find_schedule(account.client, guard, name, topic)).value) is None:
        raise invalid(f"no schedule {name!r}", "see quorumlog schedule list")
    return schedule_json(schedule) | warnings


async def run(account: Account, _: Arguments, topic: str, name: str) -> Json:
    """Send a schedule's record now."""
    await account.client.schedules.run(name, topic, timeout=TIMEOUT)
    return {"ran": True}


async def delete(account: Account, arguments: Arguments, topic: str, name: str) -> Json:
    """Delete a schedule."""
    guard = guard_of(arguments)
    result = await delete_schedule(account.client, guard, name, topic)
    schedule = result.value.schedule
    if not guard.dry_run:
        return {"deleted": result.value.existed}
    if schedule is None:
        return {"deleted": False, "dry_run": True, "found": False, "schedule": None}
    record = await readable_record(account.client, schedule, Deadline(TIMEOUT))
    row = {"rule": schedule.cron, "zone": schedule.zone, "sends": None if record is None else shortened(record.value)}
    return {"deleted": False, "schedule": schedule_json(schedule), "changes": [row]} | preview_json(guard, result)


async def delayed(account: Account, arguments: Arguments, name: str) -> Json:
    """Return a topic's matching delayed messages, the soonest first. A cursor is the place of the next to read."""
    limit = arguments.number("limit", 1, LIMIT_MAX if arguments.has("download") else PAGE_ROWS) or PAGE_ROWS
    view = View(account, arguments)
    if len(parts := arguments.text("cursor", "0:0:0").split(":")) != len(Place._fields):
        raise invalid("the cursor is not valid", "pass it unchanged from the previous response")
    due_ms, timer_id, partition = (whole_number("a part of the cursor", part, 0, OFFSET_MAX) for part in parts)
    after = Place(due_ms, timer_id, partition - 1)
    page_size = min(limit, PAGE_ROWS) + 1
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


async def cancel(account: Account, arguments: Arguments, handle: str) -> Json:
    """Cancel a delayed message."""
    guard = guard_of(arguments)
    handles = [Handle.parse(handle)]
    if guard.dry_run:
        async with account.searching, searches:
            pending = (await cancel_delayed(account.client, guard, handles, bounded=True)).value
        if not all(pending.values()):
            raise HttpError(409, "ALREADY_RESOLVED", "this message is not pending", "it was due or cancelled already")
        return {"cancelled": False, "dry_run": True}
    result = await cancel_delayed(account.client, guard, handles)
    if not all(result.value.values()):
        raise HttpError(409, "ALREADY_RESOLVED", "it is too late to cancel this message", "it was due already")
    return {"cancelled": True} | warnings_json(result)
