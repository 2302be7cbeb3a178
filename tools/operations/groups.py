"""Consumer groups."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from quorumlog.aio.admin import leaders_seconds
from quorumlog.aio.archived import check_rewind
from quorumlog.aio.client import Client
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing import groups, losses
from quorumlog.aio.managing.group_progress import Progress, progress_of
from quorumlog.archive.location import Location
from quorumlog.common.findings import BACKLOG_SECONDS, KAFKA_BACKLOG_SECONDS
from quorumlog.core.refusals import needing
from quorumlog.descriptions import GroupSummary, MemberDescription
from quorumlog.errors import ArchiveDamaged, GroupNotEmpty, OffsetOutOfRange, Retriable, UnknownGroup
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import ROCKETMQ_GROUP
from quorumlog.tools.notation.positions import Position, lookup_for
from quorumlog.tools.notation.text import counted
from quorumlog.tools.operations.action import Guard, Result, check_losses
from quorumlog.tools.operations.offsets import archived_notes, choose_offsets, look_up, offsets_with_archive

_LOOK_SECONDS: Final = 0.25


@dataclass(frozen=True, slots=True)
class DescribedGroup:
    """A group, and how far it has read."""

    state: str
    epoch: int
    members: Sequence[MemberDescription]
    progress: Progress
    is_stuck: bool
    """Whether a member was watched, and did not get on. The `state` is that of the membership, and stays `stable`."""


@dataclass(frozen=True, slots=True)
class GroupReset:
    """A group's move in one topic. The mappings are by partition."""

    offsets: Mapping[int, int]
    before: Mapping[int, int]
    """Lacks the partitions in which the group had no offset."""
    ends: Mapping[int, int]
    is_new: bool
    """The reset creates the group."""


async def list_groups(client: Client, guard: Guard) -> Result[list[GroupSummary]]:
    """List the groups whose coordinators answer in time."""
    listed = await groups.list_groups(client._cluster, Deadline(guard.timeout))
    return Result(listed.groups, unknown=[groups.UNKNOWN_GROUPS] if listed.failure else [], failure=listed.failure)


async def describe_group(
    client: Client, guard: Guard, name: str, *, watches: bool = False
) -> Result[DescribedGroup | None]:
    """Describe a group. The value is None, with a failure, if not even its existence is known.

    If it `watches`, it takes some seconds to tell whether a member that has a lag and no recent commit is stuck.
    """
    try:
        group = await groups.describe_group(client._cluster, name, Deadline(guard.timeout))
    except Retriable as error:
        unknown = {"what": f"anything about {name}", "reason": "its coordinator does not answer"}
        return Result(None, unknown=[unknown], failure=error)
    # Waiting for a missing leader must not use up the time for asking the others.
    waiting = leaders_seconds(guard.timeout)
    progress = await progress_of(client._cluster, group, Deadline(waiting + guard.timeout), waiting)
    warnings = [
        f"{at.topic}[{at.partition}] ends before the committed offset; see quorumlog doctor"
        for at in progress.known
        if at.offset is not None and at.offset > at.high_watermark and not at.lag
    ]
    notes = []
    if archived := sum(at.archived for at in progress.known):
        fix = "its consumers need archive= or --archive"
        notes.append(f"{archived:,} records of its lag are in an archive that the nodes do not serve; {fix}")
    stuck = await _stuck_members(client, group, progress, guard.timeout) if watches else []
    warnings += [f"{member.client_id!r} has a lag, and commits nothing; see quorumlog doctor" for member in stuck]
    members = [groups.member_of(member) for member in group.members]
    described = DescribedGroup(group.state, group.group_epoch, members, progress, is_stuck=bool(stuck))
    return Result(described, warnings=warnings, notes=notes, unknown=progress.unknown(name))


async def _stuck_members(
    client: Client, group: pb.DescribeGroupResponse, progress: Progress, timeout: float
) -> list[pb.GroupMember]:
    """An old commit alone proves nothing, because the member may have been idle until just now."""
    seconds = KAFKA_BACKLOG_SECONDS if any(member.kafka for member in group.members) else BACKLOG_SECONDS
    lagging = {(at.topic, at.partition) for at in progress.known if at.lag}
    suspects = [
        member
        for member in group.members
        if any((place.topic, place.partition) in lagging for place in member.owned)
        and (not member.HasField("commit_age_ms") or member.commit_age_ms >= seconds * 1000)
    ]
    if timeout < seconds:
        return []
    watch = Deadline(seconds)
    while suspects and not watch.passed:
        await asyncio.sleep(_LOOK_SECONDS)
        try:
            later = await groups.describe_group(client._cluster, group.group, Deadline(seconds))
        except Retriable, UnknownGroup:
            return []
        suspects = [member for member in suspects if _offsets_owned(later, member) == _offsets_owned(group, member)]
    return suspects


def _offsets_owned(group: pb.DescribeGroupResponse, member: pb.GroupMember) -> dict[tuple[str, int], int]:
    """Empty if it has left. A new group commits where it starts, which is no progress."""
    offsets = {(one.partition.topic, one.partition.partition): one.offset for one in (*group.starts, *group.offsets)}
    owned = (place for one in group.members if one.member_id == member.member_id for place in one.owned)
    return {(place.topic, place.partition): offsets.get((place.topic, place.partition), 0) for place in owned}


async def reset_group(
    client: Client,
    guard: Guard,
    name: str,
    topic: str,
    to: Position | Mapping[int, int],
    *,
    partitions: Sequence[int] = (),
    archive: Location | None = None,
) -> Result[GroupReset]:
    """Move a group `to` a position in `partitions`, or in all; or to exact offsets by partition.

    With `archive`, the position may lie in the files of an archive that the nodes do not serve.
    """
    warnings = []
    with needing("read", name):
        chosen = await _choose(client, guard, topic, to, partitions, archive)
        if archive is None and isinstance(to, Position) and to.reaches_back:
            remark = await check_rewind(client._cluster, name, topic, chosen.offsets, Deadline(guard.timeout))
            warnings += [remark] if remark else []
    before = await _offsets_of(client, guard, name, topic)
    preview = await check_losses(client, guard, losses.reset_group(name, topic, chosen.offsets), warnings)
    if not guard.dry_run:
        await client.groups.reset(name, topic, to=chosen.offsets, timeout=guard.timeout)
    if before is None:
        outcome = "does not exist and would be" if guard.dry_run else "did not exist and was"
        warnings.append(f"group {name} {outcome} created; check the name with quorumlog group list")
    reset = GroupReset(chosen.offsets, before or {}, chosen.ends, is_new=before is None)
    return Result(reset, preview, warnings, chosen.notes)


@dataclass(frozen=True, slots=True)
class _Chosen:
    offsets: dict[int, int]
    ends: dict[int, int]
    notes: list[str]


async def _choose(
    client: Client,
    guard: Guard,
    topic: str,
    to: Position | Mapping[int, int],
    partitions: Sequence[int],
    archive: Location | None,
) -> _Chosen:
    """Find the offsets of a reset, and check that the topic has them."""
    if isinstance(to, Position):
        targets = [(to, partitions)]
    else:
        targets = [(Position(offset=offset), [partition]) for partition, offset in to.items()]
    first, _ = targets[0]  # all offsets need the same lookup
    known = await look_up(client._cluster, topic, first, Deadline(guard.timeout))
    if archive is not None:
        wanted = [number for number in known if number in (partitions or known)]
        try:
            known |= await offsets_with_archive(client, archive, topic, wanted, lookup_for(first), guard.timeout)
        except ArchiveDamaged:
            if first.offset is None:
                raise
            known |= dict.fromkeys(wanted, 0)  # an offset is how a group gets past a damaged oldest file
    ends = await client.offsets(topic, at="latest", timeout=guard.timeout)
    notes = []
    if archive is None and first.offset is not None and first.offset < max(known.values()):
        notes = archived_notes(topic, await client.topics.archived_offsets(topic, timeout=guard.timeout))
    offsets: dict[int, int] = {}
    try:
        for position, numbers in targets:
            offsets |= choose_offsets(topic, position, numbers, known, ends)
    except OffsetOutOfRange as error:
        for note in notes:
            error.add_note(note)
        raise
    return _Chosen(offsets, ends, notes)


async def _offsets_of(client: Client, guard: Guard, name: str, topic: str) -> dict[int, int] | None:
    """Return a group's offsets in a topic, or None if there is no such group. Only its coordinator is asked.

    Raises GroupNotEmpty as the reset would, so that no preview offers what cannot be done.
    """
    try:
        with needing("read"):
            group = await groups.describe_group(client._cluster, name, Deadline(guard.timeout))
    except UnknownGroup:
        return None
    if group.state == ROCKETMQ_GROUP:  # which has no offsets, so a reset creates another group of its name
        return None
    if group.members:
        message = f"group {name!r} has {counted(len(group.members), 'member')}"
        raise GroupNotEmpty(message, hint="stop the members of the group first", code="GROUP_NOT_EMPTY")
    places = [(commit.partition, commit.offset) for commit in group.offsets]
    places += [(backlog.partition, backlog.offset) for backlog in group.backlogs]
    return {place.partition: offset for place, offset in places if place.topic == topic and offset >= 0}


async def delete_group(client: Client, guard: Guard, name: str, topic: str | None = None) -> Result[None]:
    """Delete a group without members, or only its offsets in `topic`."""
    with needing("delete"):
        preview = await check_losses(client, guard, losses.delete_group(name, topic))
    if not guard.dry_run:
        await client.groups.delete(name, topic=topic, timeout=guard.timeout)
    return Result(None, preview)
