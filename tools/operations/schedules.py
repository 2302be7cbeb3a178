"""Cron schedules and delayed messages."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from typing import cast

from quorumlog.aio.admin import LEADERS_SECONDS
from quorumlog.aio.client import Client
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.queueing.delayed import pending_among
from quorumlog.aio.queueing.scan import Scan
from quorumlog.aio.schedules import CONCURRENT_CALLS
from quorumlog.aio.timers import decide
from quorumlog.common.acls import amqp_resource
from quorumlog.common.cron import remarks_on
from quorumlog.core.handles import Handle
from quorumlog.core.producer.send_plan import HeadersLike, headers_of
from quorumlog.errors import InvalidRequest, NotAuthorized, QuorumlogError, Retriable
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import ListedSchedule, Schedule
from quorumlog.tools.operations.action import Guard, Result, check_shown
from quorumlog.tools.operations.messages.sending import Destination, explain_destination
from quorumlog.tools.operations.queue_names import destination_named


@dataclass(frozen=True, slots=True)
class StoredSchedule:
    """A schedule with the record that it sends."""

    schedule: Schedule
    record: pb.Record


@dataclass(frozen=True, slots=True)
class ScheduleContent:
    """What a schedule sends, as far as the user may know."""

    queue: str | None
    """The AMQP queue that is stored under the topic's name: NAME, or /VHOST/NAME."""
    record: pb.Record | None


@dataclass(frozen=True, slots=True)
class ScheduleDeletion:
    """What `delete_schedule` has found."""

    existed: bool
    schedule: Schedule | None


@dataclass(frozen=True, slots=True)
class NewSchedule:
    """The arguments of `client.schedules.put`, but `topic` may name any queue."""

    name: str
    topic: str
    cron: str
    zone: str
    value: bytes | str | None
    key: bytes | str | None = None
    headers: HeadersLike | None = None
    skip_if_pending: bool = False
    vhost: str | None = None


async def put_schedule(client: Client, guard: Guard, new: NewSchedule) -> Result[Schedule | None]:
    """Create or replace a schedule, and return it. A dry run returns the one that it would replace, if any."""
    to = await destination_named(client, new.topic, new.vhost, guard.timeout)
    headers = to.tagged(new.key.encode() if isinstance(new.key, str) else new.key, headers_of(new.headers or ()))
    await _refuse_anothers(client, guard, new.name, to)
    notes = (await explain_destination(client, guard, to, headers)).notes
    if guard.dry_run:
        await client.schedules._check_rule(new.name, to.topic, new.cron, Deadline(guard.timeout))
        old = (await find_schedule(client, guard, new.name, to.topic)).value
        unknown = {"what": "whether the rule and zone are valid", "reason": "only a real put has a node check them"}
        return Result(old, warnings=remarks_on(new.cron), notes=notes, unknown=[unknown])
    schedule = await client.schedules._put(
        new.name,
        to.topic,
        new.value,
        new.key,
        headers,
        cron=new.cron,
        zone=new.zone,
        skip_if_pending=new.skip_if_pending,
        timeout=guard.timeout,
    )
    return Result(schedule, warnings=remarks_on(new.cron), notes=notes)


async def topic_meant(
    client: Client, guard: Guard, target: str | None, vhost: str | None, schedule: str | None = None
) -> Result[str | None]:
    """Return the topic that has the schedules of a topic or queue. `schedule` names one that is about to be changed."""
    if target is None:
        if vhost is not None:
            raise InvalidRequest("a virtual host needs a queue", hint="name the queue too", code="INVALID_REQUEST")
        return Result(None)
    to = await destination_named(client, target, vhost, guard.timeout)
    if schedule is not None:
        await _refuse_anothers(client, guard, schedule, to)
    elif to.attached is not None:
        return Result(to.topic, notes=[f"queue {target} reads the topic {to.topic}, whose schedules these are"])
    return Result(to.topic)


async def _refuse_anothers(client: Client, guard: Guard, name: str, to: Destination) -> None:
    """The queues of a topic share the names of its schedules."""
    if to.attached is None or (old := (await find_schedule(client, guard, name, to.topic)).value) is None:
        return
    record = await readable_record(client, old, Deadline(guard.timeout))
    if record is None or not to.takes(record.key, tuple((one.name, one.value) for one in record.headers)):
        message = f"the topic {to.topic} has a schedule {name!r} that may be for other readers than {to.attached.name}"
        hint = "choose another name; to change that schedule, name the topic"
        raise InvalidRequest(message, hint=hint, code="INVALID_REQUEST")


async def find_schedule(client: Client, guard: Guard, name: str, topic: str | None) -> Result[Schedule | None]:
    """Look for a schedule. The topic is needed only if several have one of that name."""
    found = await client.schedules._find(name, topic, Deadline(guard.timeout), required=False)
    return Result(found[0] if found else None)


async def schedules_in(
    client: Client, places: Sequence[tuple[str, int]], deadline: Deadline
) -> tuple[list[Schedule], list[tuple[str, int]]]:
    """Return the schedules that the user may see in these partitions, and the partitions whose leaders are silent."""
    unasked = list(places)
    found: list[Schedule] = []
    silent: list[tuple[str, int]] = []

    async def ask() -> None:
        while unasked:
            place = unasked.pop()
            attempt = Deadline(deadline.remaining(LEADERS_SECONDS))
            try:
                with suppress(NotAuthorized):
                    found.extend(await client.schedules._of_partition(*place, attempt))
            except Retriable:  # the metadata names a leader for a while after it has failed
                silent.append(place)

    await asyncio.gather(*(ask() for _ in range(CONCURRENT_CALLS)))
    return found, silent


async def readable_record(client: Client, schedule: Schedule, deadline: Deadline) -> pb.Record | None:
    """Return the record that a schedule sends; None if the user may not read it, or its leader does not answer."""
    with suppress(QuorumlogError):
        return await client.schedules._record(schedule, deadline)
    return None


async def readable_records(client: Client, schedules: Sequence[Schedule], deadline: Deadline) -> list[pb.Record | None]:
    """Return `readable_record` for each, or None once the deadline has passed."""
    records: list[pb.Record | None] = [None] * len(schedules)
    unread = list(enumerate(schedules))

    async def read() -> None:
        while unread and not deadline.passed:
            at, schedule = unread.pop()
            records[at] = await readable_record(client, schedule, deadline)

    await asyncio.gather(*(read() for _ in range(CONCURRENT_CALLS)))
    return records


async def find_contents(client: Client, guard: Guard, schedules: Sequence[Schedule]) -> Result[list[ScheduleContent]]:
    """Say for each schedule what its topic and rule do not."""
    queues = {}
    if any(one.topic.startswith("amqp.") for one in schedules):  # see stored_name
        with suppress(Retriable):
            listed = await client.activity.queues(timeout=guard.timeout)
            queues = {one.stored_as: amqp_resource(one.vhost, one.name) for one in listed if one.amqp}
    records = await readable_records(client, schedules, Deadline(min(guard.timeout, LEADERS_SECONDS)))
    return Result(
        [ScheduleContent(queues.get(one.topic), record) for one, record in zip(schedules, records, strict=True)]
    )


async def read_schedule(client: Client, guard: Guard, name: str, topic: str | None) -> Result[StoredSchedule]:
    """Read a schedule that must exist, with its record."""
    deadline = Deadline(guard.timeout)
    schedule, *_ = await client.schedules._find(name, topic, deadline)
    return Result(StoredSchedule(schedule, await client.schedules._required_record(schedule, deadline)))


async def revise_schedule(
    client: Client, guard: Guard, old: StoredSchedule, *, cron: str | None, zone: str | None, value: bytes | None
) -> Result[None]:
    """Change what is not None. Raises InvalidRequest if the schedule was put or deleted since `old` was read."""
    assert not guard.dry_run
    record = copy(old.record)
    if value is not None:
        record.value = value
    schedule = old.schedule
    deadline = Deadline(guard.timeout)
    await client.schedules._revise(schedule, record, cron or schedule.cron, zone or schedule.zone, deadline)
    return Result(None, warnings=remarks_on(cron or ""))


async def delete_schedule(client: Client, guard: Guard, name: str, topic: str | None) -> Result[ScheduleDeletion]:
    """Delete a schedule, if it exists. A confirmation does not cover one that was put since."""
    deadline = Deadline(guard.timeout)
    found = await client.schedules._find(name, topic, deadline, required=False)
    if not found:
        return Result(ScheduleDeletion(existed=False, schedule=None))
    preview = check_shown(guard, [(one.cron, one.zone, cast("ListedSchedule", one)._version) for one in found])
    if not guard.dry_run:
        await client.schedules._delete(found, deadline)
    return Result(ScheduleDeletion(existed=True, schedule=found[0]), preview)


async def cancel_delayed(
    client: Client, guard: Guard, handles: Sequence[Handle], *, bounded: bool = False
) -> Result[dict[str, bool]]:
    """Cancel delayed messages. The value says for each handle whether that was in time.

    A dry run lists their partitions. With `bounded`, the timeout is for all of that, and not for each page.
    """
    if guard.dry_run:
        pending = await pending_among(client._cluster, list(handles), Scan({}, None, guard.timeout, long=not bounded))
        return Result({handle: handle in pending for handle in map(str, handles)})
    in_time = {}
    warnings = []
    for handle in dict.fromkeys(map(str, handles)):
        response = await decide(client._cluster, handle, guard.timeout, commit=False)
        in_time[handle] = response.resolution == pb.ResolveResponse.CANCELLED
        if response.was_cancelled:
            warnings.append(f"the message {handle} was cancelled already, so nothing is changed")
    return Result(in_time, warnings=warnings)
