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
from quorumlog.common.cron import remarks_on
from quorumlog.core.handles import Handle
from quorumlog.core.producer.send_plan import HeadersLike
from quorumlog.errors import NotAuthorized, QuorumlogError, Retriable
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import ListedSchedule, Schedule
from quorumlog.tools.operations.action import Guard, Result, check_shown


@dataclass(frozen=True, slots=True)
class StoredSchedule:
    """A schedule with the record that it sends."""

    schedule: Schedule
    record: pb.Record


@dataclass(frozen=True, slots=True)
class ScheduleDeletion:
    """What `delete_schedule` has found."""

    existed: bool
    schedule: Schedule | None


@dataclass(frozen=True, slots=True)
class NewSchedule:
    """The arguments of `client.schedules.put`."""

    name: str
    topic: str
    cron: str
    zone: str
    value: bytes | str | None
    key: bytes | str | None = None
    headers: HeadersLike | None = None
    skip_if_pending: bool = False


async def put_schedule(client: Client, guard: Guard, new: NewSchedule) -> Result[Schedule | None]:
    """Create or replace a schedule, and return it. A dry run returns the one that it would replace, if any."""
    if guard.dry_run:
        await client.schedules._check_rule(new.name, new.topic, new.cron, Deadline(guard.timeout))
        old = (await find_schedule(client, guard, new.name, new.topic)).value
        unknown = {"what": "whether the rule and zone are valid", "reason": "only a real put has a node check them"}
        return Result(old, warnings=remarks_on(new.cron), unknown=[unknown])
    schedule = await client.schedules._put(
        new.name,
        new.topic,
        new.value,
        new.key,
        new.headers,
        cron=new.cron,
        zone=new.zone,
        skip_if_pending=new.skip_if_pending,
        timeout=guard.timeout,
    )
    return Result(schedule, warnings=remarks_on(new.cron))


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
    return Result(
        {handle: await client.cancel(handle, timeout=guard.timeout) for handle in dict.fromkeys(map(str, handles))}
    )
