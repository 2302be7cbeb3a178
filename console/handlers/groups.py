"""Consumer groups: members, lag and resets."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Final, NamedTuple

from quorumlog.aio.activity.admin import ask_activity
from quorumlog.aio.managing.groups import member_of
from quorumlog.common.findings.archives import is_archive_group
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import OFFSET_MAX, Arguments, Json, whole_number
from quorumlog.console.errors import invalid
from quorumlog.console.handlers.operating import guard_of, preview_json, unknown_json
from quorumlog.descriptions import MemberDescription
from quorumlog.errors import NotAuthorized, OffsetOutOfRange, UnknownGroup
from quorumlog.proto import activity_pb2 as ap
from quorumlog.records import TopicPartition
from quorumlog.tools.diagnosis.consumers import GroupProgress
from quorumlog.tools.diagnosis.sample import Sample
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.groups import delete_group, describe_group, reset_group

CONCURRENT_GROUPS: Final = 32


async def list_all(account: Account, arguments: Arguments) -> Json:
    """Return the groups, the largest lag first. Lag is null for a user who may not describe the cluster."""
    with suppress(NotAuthorized):
        snapshot = await account.monitor.snapshot()
        told = snapshot.sample.examination.coordinated
        stuck = await account.monitor.stuck_findings(told.groups)
        rows = [
            _row(**asdict(row), state=told.groups[row.group].state, stuck=row.group in stuck)
            for row in snapshot.view.groups
        ]
        rows += [_row(group=name) for name in sorted(told.listed - told.groups.keys())]
        return {
            "groups": arguments.page(rows, "group"),
            "complete": snapshot.view.has_all_groups,
            "unknown": account.monitor.unknown_groups(snapshot) + account.monitor.unknown_lags(snapshot, told.groups),
            "age_seconds": snapshot.age_seconds,
        }
    groups, unknown = await account.monitor.list_groups()
    rows = [_row(**asdict(group)) for group in groups]
    return {"groups": arguments.page(rows, "group"), "complete": not unknown, "unknown": unknown}


def _row(group: str, **known: object) -> Json:
    unknown = dict.fromkeys(("state", "stuck", "members", "lag", "missed", "records_per_second"))
    return {"group": group, **unknown, **known, "archiver": is_archive_group(group)}


class GroupStanding(NamedTuple):
    """A group, and how far it has read. In `offsets`, the end and lag of a partition without a leader are None."""

    state: str
    members: Sequence[MemberDescription]
    offsets: list[Json]
    missed: int | None
    unknown: list[Json]

    def lag(self, topic: str | None = None) -> int | None:
        """Return the lag in one topic or in all; None if a part of it is unknown."""
        lags = [one["lag"] for one in self.offsets if topic in (None, one["topic"])]
        return None if None in lags else sum(lags)


async def standing_of(account: Account, name: str) -> GroupStanding:
    """Asking waits for a partition without a leader. The sample does not, but not every user may have it."""
    with suppress(NotAuthorized):
        snapshot = await account.monitor.snapshot()
        if (progress := snapshot.sample.groups.get(name)) is not None and progress.leaderless:
            return GroupStanding(
                state=snapshot.sample.examination.coordinated.groups[name].state,
                members=[member_of(one) for one in progress.members],
                offsets=_sampled_offsets(snapshot.sample, progress),
                missed=progress.missed,
                unknown=account.monitor.unknown_lags(snapshot, [name]),
            )
    result = await describe_group(account.client, Guard(TIMEOUT), name)
    if result.failure is not None:
        raise result.failure
    group = result.value
    assert group is not None
    return GroupStanding(
        state=group.state,
        members=group.members,
        offsets=group.progress.rows(),
        missed=group.progress.total("missed"),
        unknown=unknown_json(result.unknown),
    )


async def standings_of(account: Account, names: Sequence[str]) -> list[tuple[str, GroupStanding]]:
    """Ask for several at once, since each may wait for a leader. Those that are gone or hidden are left out."""
    calls = asyncio.Semaphore(CONCURRENT_GROUPS)

    async def ask(name: str) -> GroupStanding | None:
        async with calls:
            with suppress(UnknownGroup, NotAuthorized):
                return await standing_of(account, name)
        return None

    found = await asyncio.gather(*map(ask, names))
    return [(name, one) for name, one in zip(names, found, strict=True) if one is not None]


def _sampled_offsets(sample: Sample, progress: GroupProgress) -> list[Json]:
    logs = (one.latest for one in sample.partitions.values())
    ends = {TopicPartition(log.topic, log.partition): log.high_watermark for log in logs}
    return [
        {
            "topic": place.topic,
            "partition": place.partition,
            "offset": progress.offsets.get(place),
            "high_watermark": None if place in progress.leaderless else ends.get(place),
            "lag": None if place in progress.leaderless else progress.lags[place],
            "missed": None,
            "archived": None,
            "start": progress.starts.get(place),
        }
        for place in sorted({*progress.lags, *progress.leaderless})
    ]


async def describe(account: Account, arguments: Arguments, name: str) -> Json:
    """Return a group's members and offsets."""
    group = await standing_of(account, name)
    request = ap.ActivityRequest(consumers=True, group=name)
    answers = await ask_activity(account.cluster, request, TIMEOUT) if group.members else []
    addresses = {one.tag: one.client.address for answer in answers for one in answer.consumers}
    stuck = (await account.monitor.stuck_findings([name])).get(name)
    return {
        "group": name,
        "state": group.state,
        "stuck": asdict(stuck) if stuck else None,
        "archiver": is_archive_group(name),
        "lag": group.lag(),
        "missed": group.missed,
        "topics": sorted({one["topic"] for one in group.offsets}),
        "members": arguments.page(_member(one) | {"address": addresses.get(one.member_id)} for one in group.members),
        "offsets": arguments.page(group.offsets),
        "unknown": group.unknown,
    }


def _member(member: MemberDescription) -> Json:
    owned: dict[str, list[int]] = {}
    for topic, partition in sorted(member.owned):
        owned.setdefault(topic, []).append(partition)
    return {"member_id": member.member_id, "client_id": member.client_id, "protocol": member.protocol, "owned": owned}


async def reset(account: Account, arguments: Arguments, name: str) -> Json:
    """Set the offsets in one topic: `to` a position, or to the exact `offsets` of a preview."""
    topic = arguments.text("topic")
    guard = guard_of(arguments)
    exact = {
        whole_number("a partition", number): whole_number("an offset", offset, 0, OFFSET_MAX)
        for number, offset in arguments.mapping("offsets").items()
    }
    to = exact or arguments.position("to")
    only = arguments.number("partition")
    try:
        result = await reset_group(account.client, guard, name, topic, to, partitions=[] if only is None else [only])
    except OffsetOutOfRange as error:
        raise invalid(error.message, "choose an offset in that range, or a single partition") from None
    moved = result.value
    changes = [
        {
            "partition": number,
            "before": moved.before.get(number),
            "after": offset,
            "lag_after": moved.ends[number] - offset,
        }
        for number, offset in moved.offsets.items()
    ]
    shown: Json = {
        "group": name,
        "topic": topic,
        "dry_run": guard.dry_run,
        "offsets": moved.offsets,
        "changes": changes,
    }
    shown |= preview_json(guard, result) | {"new_group": moved.is_new, "warnings": result.warnings}
    if guard.dry_run:  # a page shows only these, and the exact offsets that it then sends warn of no archive
        shown["effects"] += [*result.warnings, *result.notes]
    return shown


async def delete(account: Account, arguments: Arguments, name: str) -> Json:
    """Delete a group that has no members, or only its offsets in one `topic`."""
    guard = guard_of(arguments)
    result = await delete_group(account.client, guard, name, arguments.text("topic", "") or None)
    return {"group": name, "deleted": not guard.dry_run} | preview_json(guard, result)
