"""`mirror run`. Beside the copying of records, each round copies topics and commits, and stores a report."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Final

from quorumlog.aio.archived import ASKING_SECONDS, left_out_of_copy
from quorumlog.common.findings.archives import ARCHIVE_ID, is_archive_group
from quorumlog.common.mirrors.health import RETENTION, lag_of, way_back
from quorumlog.common.mirrors.problems import LEFT_BEHIND, LEFT_BEHIND_MESSAGE, problem, problems_of, set_problems
from quorumlog.errors import QuorumlogError
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import MirrorReport, UpdateMirror
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.records import TopicPartition
from quorumlog.tools.mirror.commits import CommitCopier
from quorumlog.tools.mirror.comparison import Comparison
from quorumlog.tools.mirror.copier import Copier
from quorumlog.tools.mirror.divergence import DivergenceWatch
from quorumlog.tools.mirror.hold import TombstoneHold
from quorumlog.tools.mirror.mqtt import RetainedCheckpoints
from quorumlog.tools.mirror.native_source import NativeSource
from quorumlog.tools.mirror.reports import warnings_of
from quorumlog.tools.mirror.schemas import SchemaGate
from quorumlog.tools.mirror.source import MirrorError, Note, Source, SourceReplaced, ask_leaders
from quorumlog.tools.mirror.target import Target
from quorumlog.tools.mirror.tombstones import (
    TombstoneWatch,
    contact_update,
    is_compacted,
    partitions_behind,
    tombstone_retention_ms,
)
from quorumlog.tools.mirror.topics import Options, Survey, TopicCopier
from quorumlog.tools.operations.previews import Preview
from quorumlog.util.clock import monotonic

ROUND_SECONDS: Final = 3.0
POLL_SECONDS: Final = 0.5
WATCH_SECONDS: Final = 2.0
LINGER_SECONDS: Final = 10.0
"""For how long the source is watched after the last promotion."""
PROBLEMS_MAX: Final = 3
"""The most problems that are stored for one topic."""
ARCHIVE_ID_LEVEL: Final = 15  # until 0.10
"""Below this feature level, a node may refuse a report that names the source's archive."""

OnProgress = Callable[[int, int], None]
"""Gets the bytes that this run has copied, and the lag."""


class _Ended(Exception):
    """Ends the task group. Its cause, if any, is the run's failure."""


def _gate(source: Source, target: Target, options: Options, note: Note) -> SchemaGate | None:
    return SchemaGate(source, target, note) if options.schemas and isinstance(source, NativeSource) else None


class MirrorRun:
    """One run of a mirror. It stores no state of its own: the target knows each partition's progress."""

    def __init__(self, source: Source, target: Target, options: Options, note: Note, on_progress: OnProgress) -> None:
        target = replace(target, overrides=options.configs)
        self._source = source
        self._target = target
        self._overrides = sorted(options.configs)
        self._divergence = DivergenceWatch(source, target)
        self._note = note
        self._on_progress = on_progress
        self._tasks = asyncio.TaskGroup()
        self._topics = TopicCopier(source, target, options)
        self._records = Copier(source, target, self._tasks, _gate(source, target, options, note))
        self._commits = CommitCopier(source, target, options.groups, self._report_contact)
        self._retained = RetainedCheckpoints(source)
        self._hold = TombstoneHold(source.cluster, target, note) if isinstance(source, NativeSource) else None
        self._source_configs: dict[str, dict[str, str]] = {}
        """Of the topics that the last round found at the source."""
        self._contact_at = 0.0
        self._drafts: dict[str, MirrorReport] = {}
        """This round's unfinished reports, on the topics that it found at the source."""
        self._here: dict[str, mp.MirroredTopic] = {}
        self._known_ids: dict[str, bytes] = {}
        """The id of every topic that the mirror has had during this run."""
        self._now_ms = 0
        self._feature_level = 0
        """The target's, at the last `_describe`."""
        self._source_ends: dict[TopicPartition, int] = {}
        self._watches: dict[bytes, TombstoneWatch] = {}
        self._told: set[str] = set()

    async def check(self, *, dry_run: bool = False) -> Survey:
        """Raise QuorumlogError if the mirror cannot start. Changes no topic."""
        await self._describe()
        survey = await self._topics.copy(self._here, dry_run=True)
        if not survey.there and not self._here:
            hint = "--topics takes a regular expression for the whole name; check the source's ACLs too"
            raise MirrorError("the source has no topic to copy", hint=hint)
        if self._here and not self._followed() and not survey.created:
            await self._divergence.look(self._here.values(), store=not dry_run)
            if not dry_run:
                await self._release_promoted()
            raise self._copies_nothing()
        # A restart must not fail for a topic that the running mirror would only have reported.
        if survey.problems and not self._followed():
            (name, first), *others = survey.problems.items()
            error = MirrorError(f"{name}: {first.message}", hint=first.hint)
            for name, other in others[:20]:
                error.add_note(f"{name}: {other.message}")
            error.add_note("nothing was changed")
            raise error
        if isinstance(self._source, NativeSource):
            archived = await self._archived_topics(survey)
            for remark in await left_out_of_copy(self._source.cluster, archived, "the mirror's copy"):
                self._note(remark)
        return survey

    async def preview(self, survey: Survey) -> Preview:
        """What the first round would destroy. `run` takes that as confirmed."""
        return await self._topics.overrides.preview(survey.source_configs)

    async def _archived_topics(self, survey: Survey) -> set[str]:
        """The source's topics that have an archive. To ask about each topic would take too long."""
        names = {name for name, configs in survey.configs_not_copied.items() if ARCHIVE_ID in configs}
        with contextlib.suppress(QuorumlogError, TimeoutError):
            async with asyncio.timeout(ASKING_SECONDS):
                archivers = await self._source.commits(survey.there.keys(), is_archive_group)
            for commits in archivers.values():
                if not isinstance(commits, QuorumlogError):
                    names.update(key.topic for key in commits)
        return names

    async def run(self) -> None:
        """Return when all topics are promoted. Raises MirrorError when none can be copied any more."""
        failure = None
        try:
            async with self._tasks:
                self._tasks.create_task(self._follow_leaders())
                self._tasks.create_task(self._watch_promoted())
                self._tasks.create_task(self._hold_tombstones())
                await self._rounds()
        except* _Ended as ended:
            failure = ended.exceptions[0].__cause__
        if not isinstance(failure, SourceReplaced):
            await self._release_promoted()
        if failure is not None:
            raise failure

    async def report_stop(self) -> None:
        """Record that the mirror has stopped, or `status` would call it healthy for another minute."""
        try:
            async with asyncio.timeout(WATCH_SECONDS):
                await self._describe()
                await self._report_failure(
                    MirrorError("quorumlog mirror run was stopped", hint="start it again"), "RUN_STOPPED"
                )
        except QuorumlogError, TimeoutError:
            self._note("the cluster did not confirm this stop, so status and doctor may take a minute to show it")

    def _copies_nothing(self) -> MirrorError:
        name = self._target.name
        error = MirrorError(f"mirror {name!r} copies nothing, because all its topics are promoted", hint=way_back(name))
        for topic in sorted(self._here):
            error.add_note(f"{topic}: {self._divergence.found.get(topic, 'it is promoted')}")
        return error

    async def _watch_promoted(self) -> None:
        """Watch the sources of promoted topics, independently of the rounds, which may be slow."""
        while True:
            await asyncio.sleep(WATCH_SECONDS)
            with contextlib.suppress(QuorumlogError):
                await self._divergence.look(self._here.values(), store=True)

    async def _hold_tombstones(self) -> None:
        """Apart from the rounds, which must not wait for a coordinator at the source."""
        while self._hold is not None:
            await asyncio.sleep(POLL_SECONDS)
            await self._hold.update(self._followed(), self._source_configs)

    async def _release_promoted(self) -> None:
        if self._hold is not None:
            await self._hold.release(keep=self._followed())

    async def _end_after_promotion(self) -> None:
        """A forgotten producer may still write to the source. Returns only if a topic is deleted here meanwhile."""
        names = set(self._here)
        self._records.follow({}, {})
        with contextlib.suppress(QuorumlogError, TimeoutError):  # the source may be gone
            async with asyncio.timeout(LINGER_SECONDS):
                while names <= self._here.keys() and not self._followed():
                    await self._divergence.look(self._here.values(), store=True)
                    if self._divergence.found:
                        break
                    await asyncio.sleep(2 * POLL_SECONDS)
                    await self._describe()
                else:
                    return
        raise _Ended from (self._copies_nothing() if self._divergence.found else None)

    async def _rounds(self) -> None:
        while True:
            try:
                known = len(self._records.partitions)
                await self._round()
                # The first report on a partition comes before its first fetch, so the second follows soon.
                until = monotonic() + (POLL_SECONDS if len(self._records.partitions) > known else ROUND_SECONDS)
                while monotonic() < until:
                    await asyncio.sleep(POLL_SECONDS)
                    if (await self._target.describe(only_asked=True)).topics:
                        break
            except QuorumlogError as error:
                with contextlib.suppress(QuorumlogError):
                    await self._report_failure(error)
                if isinstance(error, SourceReplaced):
                    raise _Ended from error
                self._tell([f"{error}; trying again"])
                await asyncio.sleep(2 * POLL_SECONDS)

    async def _follow_leaders(self) -> None:
        """Track the source's leaders independently of the rounds, which may be waiting for a failed node."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            if self._records.leaders_stale:
                with contextlib.suppress(QuorumlogError):
                    survey = await self._topics.survey(self._here)
                    self._records.follow(self._followed(), survey.there)
            copied = {key: one.copied.end_offset for key, one in self._records.partitions.items() if one.copied}
            lag = sum(max(0, end - copied.get(key, 0)) for key, end in self._source_ends.items())
            if self._source_ends:
                self._on_progress(self._records.copied_bytes, lag)

    async def _describe(self) -> None:
        response = await self._target.describe()
        self._here = {topic.name: topic for topic in response.topics}
        self._now_ms = response.now_ms
        self._feature_level = response.feature_level
        self._known_ids |= {topic.name: topic.topic_id for topic in response.topics}

    def _followed(self) -> dict[str, mp.MirroredTopic]:
        return {name: topic for name, topic in self._here.items() if not topic.mirror.promoted}

    async def _round(self) -> None:
        before, self._contact_at = self._followed(), monotonic()
        await self._describe()
        if before and all(name in self._here for name in before) and not self._followed():
            await self._end_after_promotion()
        asked = {topic.topic_id: topic.mirror.asked for topic in self._here.values()}
        await self._drop_old_overrides()
        survey = await self._topics.copy(self._here)
        self._source_configs = survey.source_configs
        for name in survey.created:
            self._note(f"{name}: created")
        await self._describe()
        if not (followed := self._followed()):
            if self._here and not survey.there:
                await self._end_after_promotion()
            elif survey.problems and all(error.code == "TOPIC_EXISTS" for error in survey.problems.values()):
                raise _Ended from await self._name_conflict(survey)
        self._records.follow(followed, survey.there)
        there = {name: topic for name, topic in survey.there.items() if name in followed}
        self._source_ends = await ask_leaders(self._source.ends, there)
        reports = {name: self._report(one, survey, asked.get(one.topic_id, 0)) for name, one in followed.items()}
        await self._watch_tombstones({name: reports[name] for name in there}, survey)
        await self._retained.fill(reports, there)
        live = {name: topic.topic_id for name, topic in followed.items() if name in survey.there}
        promoting = {name for name in live if followed[name].mirror.asked > followed[name].mirror.report.answers}
        # A new topic's commits wait for its first records, or all would be stored as 0, and then again.
        due = {name: one for name, one in live.items() if name not in survey.created or not lag_of(reports[name])}
        self._drafts = {name: reports[name] for name in live}
        groups = await self._commits.copy(due, reports, self._feature_level, list_all=bool(promoting))
        await (comparison := Comparison(self._source, self._target)).read_starts(there)
        for name in live:
            await comparison.fill(reports[name], followed[name], groups.get(name, {}), promoting=name in promoting)
            if self._is_left_behind(name, reports[name]):  # after `fill`, which skips a report with problems
                set_problems(reports[name], [problem(LEFT_BEHIND, LEFT_BEHIND_MESSAGE), *problems_of(reports[name])])
        await self._publish(reports, survey)
        ended = all(name in live or isinstance(survey.problems.get(name), MirrorError) for name in followed)
        partitions = self._records.partitions.values()
        with_records = [one for one in partitions if one.key.topic != SCHEMAS_TOPIC] or partitions
        if followed and ended and all(partition.stopped for partition in with_records):
            hint = f"see quorumlog mirror status {self._target.name}"
            raise _Ended from MirrorError("every partition has stopped", hint=hint)

    async def _name_conflict(self, survey: Survey) -> QuorumlogError | None:
        """None if the names are taken only by this mirror's own topics, after `mirror forget`."""
        topics = await self._target.reader.topics()
        own = {name for name, topic in topics.items() if topic.topic_id == self._known_ids.get(name)}
        return next((error for name, error in survey.problems.items() if name not in own), None)

    async def _report_contact(self) -> None:
        """Show that a long round makes progress, or `promote` would time out and `status` would call it stalled."""
        if monotonic() < self._contact_at + ROUND_SECONDS:
            return
        self._contact_at = monotonic()
        with contextlib.suppress(QuorumlogError):
            there = (await self._topics.survey(self._here)).there
            reached = [self._here[name] for name in self._drafts if name in there]
            await self._target.update(updates := [contact_update(one, self._drafts[one.name]) for one in reached])
            for topic, update in zip(reached, updates, strict=True):
                if update.HasField("report"):  # if the round fails, its report builds on this one
                    topic.mirror.report.CopyFrom(update.report)

    async def _drop_old_overrides(self) -> None:
        """Run before configs are copied, or the source's retention would pass for the operator's and delete records.

        The other configs stay listed until they have the source's value, which `Overrides` must preview first.
        """
        updates = []
        for topic in self._followed().values():
            report = copy(topic.mirror.report)
            report.details.SetInParent()
            known = report.details.overrides if topic.mirror.report.HasField("details") else self._overrides
            report.details.overrides[:] = [name for name in known if name in self._overrides or name not in RETENTION]
            if report != topic.mirror.report:
                updates.append(UpdateMirror.Topic(topic_id=topic.topic_id, report=report))
                topic.mirror.report.CopyFrom(report)  # if the round fails, its report builds on this one
        await self._target.update(updates)

    async def _publish(self, reports: dict[str, MirrorReport], survey: Survey) -> None:
        """Store the reports."""
        followed = self._followed()
        lines = [f"topic {name!r} is not copied: {why}" for name, why in survey.problems.items() if name not in reports]
        diverged = [
            f"topic {name!r} is promoted, but its source has changed ({way_back(self._target.name)})"
            for name in sorted(self._divergence.found)
        ]
        not_copied = lines[:PROBLEMS_MAX]
        lines += [f"{name}: promoted, so it is not copied" for name in sorted(self._here.keys() - followed)] + diverged
        for number, name in enumerate(sorted(reports)):
            reports[name].topics_not_copied[:] = () if number else not_copied
        updates = []
        for name, report in reports.items():
            lines += [f"{name}: {line}" for line in (*report.problems, *warnings_of(report))]
            changed = report if report != followed[name].mirror.report else None
            contact = name in survey.there
            updates.append(UpdateMirror.Topic(topic_id=followed[name].topic_id, report=changed, contact=contact))
        self._tell(lines)
        await self._target.update(updates)

    def _report(self, topic: mp.MirroredTopic, survey: Survey, asked: int) -> MirrorReport:
        """What cannot be learned just now keeps its last known value."""
        name, report = topic.name, copy(topic.mirror.report)
        report.answers, missed = asked, 0
        report.details.SetInParent()
        report.details.ClearField("source_starts")
        if name in survey.overrides:
            # Otherwise the topic may still have the source's retention, which this would put into effect.
            report.details.overrides[:] = survey.overrides[name]
        problems = [problem("TOPIC_FAILED", str(survey.problems[name]))] if name in survey.problems else []
        for number in range(len(survey.there[name].leaders) if name in survey.there else 0):
            if (partition := self._records.partitions.get(key := TopicPartition(name, number))) is None:
                problems.append(problem("PARTITION_MISSING", f"partition {number} does not exist here yet"))
                break
            if number == len(report.source_ends):
                report.source_ends.append(0)
                report.copied_ends.append(0)
            if partition.copied is not None:
                report.copied_ends[number] = partition.copied.end_offset
                missed += partition.copied.progress.missed
            end = self._source_ends.get(key, report.source_ends[number])
            report.source_ends[number] = max(end, report.copied_ends[number])
            if partition.problem is not None and not partition.promoted:
                code, state = ("PARTITION_STOPPED", " has stopped") if partition.stopped else ("PARTITION_FAILED", "")
                problems.append(problem(code, f"partition {number}{state}: {partition.problem}"))
            elif key not in self._source_ends:
                problems.append(
                    problem("SOURCE_NO_LEADER", f"partition {number} has no leader at the source that answers")
                )
        set_problems(report, problems[:PROBLEMS_MAX])
        report.missed = max(report.missed, missed)
        if name in survey.configs_not_copied:
            report.configs_not_copied[:] = survey.configs_not_copied[name]
            if self._feature_level >= ARCHIVE_ID_LEVEL:
                report.details.archive_id = survey.archive_ids.get(name, "")
        if name in survey.there:
            report.groups = report.commits_crc = 0
        return report

    async def _watch_tombstones(self, reports: Mapping[str, MirrorReport], survey: Survey) -> None:
        """Add to the reports how far the copy is behind in time, and whether it may have missed tombstones."""
        # Not the copy's configs, if possible: `--config` may replace them.
        configs = {name: survey.source_configs.get(name, self._here[name].configs) for name in reports}
        behind = {
            key: self._source_ends[key]
            for name, report in reports.items()
            if is_compacted(configs[name])
            for number in partitions_behind(self._here[name].mirror.report, report.source_ends)
            if (key := TopicPartition(name, number)) in self._source_ends
        }
        removed = defaultdict[str, dict[int, int]](dict)
        if behind and isinstance(self._source, NativeSource):
            answers = await ask_leaders(partial(self._source.tombstones_removed, behind), survey.there)
            for key, offset in answers.items():
                removed[key.topic][key.partition] = offset
        for name, report in reports.items():
            topic = self._here[name]
            since_ms = report.details.behind_since_ms or topic.mirror.contact_ms or self._now_ms
            watch = self._watches.setdefault(topic.topic_id, TombstoneWatch(since_ms))
            if is_compacted(configs[name]):
                report.may_lack_tombstones |= watch.may_have_missed(
                    topic.mirror.report, report, tombstone_retention_ms(configs[name]), removed[name], self._now_ms
                )
            fresh = all(TopicPartition(name, n) in self._source_ends for n in range(len(report.source_ends)))
            if fresh:
                watch.advance(report, self._now_ms)
            report.details.behind_since_ms = watch.complete_ms if lag_of(report) or not fresh else 0

    def _is_left_behind(self, name: str, report: MirrorReport) -> bool:
        """Whether the source has grown in a partition that an interrupted `promote` has opened."""
        for number, (there, here) in enumerate(zip(report.source_ends, report.copied_ends, strict=True)):
            partition = self._records.partitions.get(TopicPartition(name, number))
            if partition is not None and partition.promoted and there > here:
                return True
        return False

    async def _report_failure(self, error: QuorumlogError, code: str = "ROUND_FAILED") -> None:
        updates = []
        for topic in self._followed().values():
            report = copy(topic.mirror.report)
            set_problems(report, [problem(code, str(error))])
            report.answers = topic.mirror.asked
            if report != topic.mirror.report:
                updates.append(UpdateMirror.Topic(topic_id=topic.topic_id, report=report))
        await self._target.update(updates)

    def _tell(self, lines: list[str]) -> None:
        """Show each line once, and not again while it remains true."""
        for line in lines:
            if line not in self._told:
                self._note(line)
        self._told = set(lines)
