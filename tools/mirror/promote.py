"""`mirror promote`: opens mirrored topics for writes. It learns about the source from the running mirror."""

import asyncio
import contextlib
from collections.abc import Collection
from typing import Final

from quorumlog.aio.cluster import Deadline
from quorumlog.common.mirrors.health import MAY_LACK_TOMBSTONES, health_of, lag_of, way_back
from quorumlog.common.mirrors.problems import LEFT_BEHIND, problems_of
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import MirrorReport, UpdateMirror
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.records import TopicPartition
from quorumlog.tools.backup.remote import for_each
from quorumlog.tools.mirror.reports import differences_in
from quorumlog.tools.mirror.source import MirrorError, Note
from quorumlog.tools.mirror.target import Target
from quorumlog.tools.operations.previews import Loss, Preview

QUIET_SECONDS: Final = 2.0
"""For how long the source must not change."""
FORCE_SECONDS: Final = 3.0
"""For how long `--force` waits for a last comparison."""
POLL_SECONDS: Final = 0.2
_FORCE: Final = "--force promotes what has been copied"


def no_mirror(name: str) -> MirrorError:
    """The error for an unknown mirror. A mirror exists for as long as it has a topic."""
    return MirrorError(f"there is no mirror {name!r}", hint="quorumlog mirror status lists the mirrors")


async def prove(target: Target, names: Collection[str], *, force: bool, on_wait: Note) -> list[mp.MirroredTopic]:
    """Return the unpromoted topics among `names`, or among all, with their last comparison.

    Unless forced, raises MirrorError if they cannot take over.
    """
    response = await target.describe()
    names = _with_registry(names, [one.name for one in response.topics if not one.mirror.promoted])
    if not force:
        for one in await _topics_named(target, names):
            if one.mirror.diverged:
                raise MirrorError(f"{one.name}: {one.mirror.diverged}", hint=way_back(target.name))
        try:
            topics = await _await_quiet(target, names, on_wait)
        except MirrorError as error:
            if any(one.mirror.promoting for one in response.topics):
                error.add_note("an earlier promote is unfinished, so some partitions may already take writes")
            raise
        if not all(one.mirror.report.HasField("details") for one in topics):
            message = "nothing was promoted: the running mirror is too old to compare the copy with its source"
            raise MirrorError(message, hint=f"start quorumlog mirror run of this version; {_FORCE}")
        return topics
    states = {health_of(one.mirror, response.now_ms).state for one in response.topics}
    if states & {"following", "unknown", "lagging"} or any(one.mirror.promoting for one in response.topics):
        with contextlib.suppress(MirrorError, TimeoutError):
            async with asyncio.timeout(FORCE_SECONDS):
                return await _fresh_reports(target, names, on_wait)
    return await _unpromoted(target, names)


def lost_deletions(topics: Collection[mp.MirroredTopic]) -> Preview:
    """What the operator must confirm before `promote`: the topics in which deleted keys may have values."""
    reason = f"missed deletions, because {MAY_LACK_TOMBSTONES}"
    rows = [
        Loss(kind=Loss.UNKNOWN, owner=Loss.TOPIC, name=one.name, reason=reason)
        for one in topics
        if one.mirror.report.may_lack_tombstones
    ]
    return Preview(pb.PreviewLossRequest(), rows)


async def promote(target: Target, topics: list[mp.MirroredTopic]) -> None:
    """Open the topics for writes. Safe to repeat after a crash."""
    left = topics
    # First the intent, so that an interruption shows in `status`.
    await target.update([UpdateMirror.Topic(topic_id=one.topic_id, promoting=True) for one in topics])

    async def promote_partition(item: tuple[TopicPartition, int]) -> None:
        await target.log(item[0], mp.MirrorLogRequest(group_id=item[1], promote=True))

    while left:  # again if a partition was added meanwhile
        partitions = [(TopicPartition(one.name, n), group) for one in left for n, group in enumerate(one.group_ids)]
        await for_each(partitions, promote_partition)
        await target.update(
            [UpdateMirror.Topic(topic_id=one.topic_id, promoted_partitions=len(one.group_ids)) for one in left]
        )
        left = await _unpromoted(target, {one.name for one in left})


async def forget(target: Target, names: Collection[str], *, dry_run: bool = False) -> list[str]:
    """Make promoted topics ordinary ones. Returns their names."""
    mirrored = (await target.describe()).topics
    if all(one.mirror.promoted for one in mirrored):
        names = _with_registry(names, [one.name for one in mirrored])
    topics = await _topics_named(target, names)
    if following := [one.name for one in topics if not one.mirror.promoted]:
        raise MirrorError(f"topic {following[0]!r} is not promoted", hint="promote it first, or name other topics")
    if not dry_run:
        await target.update([UpdateMirror.Topic(topic_id=one.topic_id, forget=True) for one in topics])
    return [one.name for one in topics]


def _with_registry(names: Collection[str], among: Collection[str]) -> Collection[str]:
    """The schema registry has come with the first topic unasked, so it goes with the last one."""
    is_left_alone = bool(names) and set(among).difference(names) == {SCHEMAS_TOPIC}
    return {*names, SCHEMAS_TOPIC} if is_left_alone else names


async def _unpromoted(target: Target, names: Collection[str]) -> list[mp.MirroredTopic]:
    return [one for one in await _topics_named(target, names) if not one.mirror.promoted]


async def _topics_named(target: Target, names: Collection[str]) -> list[mp.MirroredTopic]:
    if not (topics := {topic.name: topic for topic in (await target.describe()).topics}):
        raise no_mirror(target.name)
    if unknown := set(names) - topics.keys():
        hint = f"quorumlog mirror status {target.name} lists its topics"
        raise MirrorError(f"mirror {target.name!r} has no topic {min(unknown)!r}", hint=hint)
    return [topics[name] for name in sorted(set(names or topics))]


async def _await_quiet(target: Target, names: Collection[str], on_wait: Note) -> list[mp.MirroredTopic]:
    topics = await _fresh_reports(target, names, on_wait)
    deadline = Deadline(target.timeout)
    while topics:
        await asyncio.sleep(QUIET_SECONDS)
        before, topics = {one.topic_id: one for one in topics}, await _fresh_reports(target, names, on_wait)
        obstacles = [f"{one.name}: {why}" for one in topics if (why := _obstacle(before.get(one.topic_id), one))]
        if not names:
            obstacles += [line for one in topics for line in one.mirror.report.topics_not_copied]
        if any(_would_lose(one.mirror.report) for one in topics):
            raise _refusal("records would be lost or skipped", f"remove the causes; {_FORCE}", topics)
        if not obstacles:
            break
        if _copied(topics) > _copied(before.values()) and not any(one.mirror.report.problems for one in topics):
            deadline = Deadline(target.timeout)
        elif deadline.passed:
            raise _refusal(obstacles[0], f"try again, or raise --timeout; {_FORCE}", topics)
        on_wait(obstacles[0])
    return topics


def _would_lose(report: MirrorReport) -> bool:
    """Whether promotion would lose records even after waiting. Beside other problems, the losses may be out of date."""
    return (
        any(one.code == LEFT_BEHIND for one in problems_of(report)) if report.problems else bool(report.details.losses)
    )


def _copied(topics: Collection[mp.MirroredTopic]) -> int:
    return sum(sum(one.mirror.report.copied_ends) for one in topics)


def _refusal(why: str, hint: str, topics: list[mp.MirroredTopic]) -> MirrorError:
    error = MirrorError(f"nothing was promoted: {why}", hint=hint)
    for topic in topics:
        for line in differences_in(topic.mirror.report):
            if line not in why:
                error.add_note(f"{topic.name}: {line}")
    return error


async def _fresh_reports(target: Target, names: Collection[str], on_wait: Note) -> list[mp.MirroredTopic]:
    """Reports for which the source was read after this call. The timeout counts from the last sign of life."""
    contact_ms = 0
    deadline, asked, answered = Deadline(target.timeout), dict[bytes, int](), dict[bytes, mp.MirroredTopic]()
    while True:
        topics = await _unpromoted(target, names)
        new = {one.topic_id: one.mirror.asked for one in topics if one.topic_id not in asked}
        await target.update([UpdateMirror.Topic(topic_id=topic_id, ask=True) for topic_id in new])
        asked |= new
        # The first answer counts: later reports have only the short comparison.
        answered = {one.topic_id: one for one in topics if one.mirror.report.answers > asked[one.topic_id]} | answered
        if all(one.topic_id in answered for one in topics):
            return [answered[one.topic_id] for one in topics]
        if (latest_ms := max(one.mirror.contact_ms for one in topics)) != contact_ms:
            deadline, contact_ms = Deadline(target.timeout), latest_ms
        elif deadline.passed:
            message = f"nothing was promoted: mirror {target.name!r} has not reported within {target.timeout:g} s"
            raise MirrorError(message, hint=f"start quorumlog mirror run; if the source is gone, {_FORCE}")
        on_wait("waiting for a report from quorumlog mirror run")
        await asyncio.sleep(POLL_SECONDS)


def _obstacle(earlier: mp.MirroredTopic | None, topic: mp.MirroredTopic) -> str | None:
    """What to wait for. Raises MirrorError if the source grows."""
    report = topic.mirror.report
    if report.problems:
        return report.problems[0]
    if earlier is None or (before := earlier.mirror.report).problems:
        return "the source was not watched for long enough"
    if (growth := sum(report.source_ends) - sum(before.source_ends)) > 0:
        message = f"nothing was promoted: topic {topic.name!r} still grows at the source, by {growth} offsets just now"
        raise MirrorError(message, hint="stop its producers first")
    if lag := lag_of(report):
        stuck = "; a transaction may be open at the source" if lag == lag_of(before) else ""
        return f"{lag} offsets are not copied yet{stuck}"
    return "groups still commit at the source" if report.commits_crc != before.commits_crc else None
