"""`archive run`. Each round looks at the topics and their logs, writes the files that are due, and tidies up.

Tidying up is trimming (deleting archived records from the cluster) and expiring (deleting old files).
A chain is the sequence of files of one partition. A `Duty` holds the latest error and the next due time of one kind
of recurring work. `with duty.attempt()` records a block's QuorumlogError there, instead of raising it.
While a run `is_finishing`, it stores what waits, however little, and then returns.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from quorumlog.aio.queueing.queue_calls import list_queues
from quorumlog.archive.deletions import Deletions
from quorumlog.archive.names import knows_topic, register_topic
from quorumlog.archive.store import KEYS_REFUSED, Store, check_conditional_writes
from quorumlog.common.findings.archives import FINISHED, RUNNING
from quorumlog.descriptions import TopicDescription
from quorumlog.errors import QuorumlogError, WrongCluster
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.records import Offset
from quorumlog.tools.archiver import stops
from quorumlog.tools.archiver.backlog import FileLimits
from quorumlog.tools.archiver.copier import Copier, Totals
from quorumlog.tools.archiver.duty import Duty, Failure, FailureLog, for_a_round
from quorumlog.tools.archiver.iceberg.keeper import TableKeeper
from quorumlog.tools.archiver.permissions import check_may_report
from quorumlog.tools.archiver.progress import ArchiveGroup
from quorumlog.tools.archiver.schemas.copying import SchemaCopier
from quorumlog.tools.archiver.serving import Serving
from quorumlog.tools.archiver.source import Log, Source
from quorumlog.tools.archiver.topic import PartitionWork, TopicWork, chain_id_of, check_not_compacted, decided_lives
from quorumlog.tools.archiver.upkeep import Expirer, Trimmer
from quorumlog.tools.backup.remote import for_each
from quorumlog.util.clock import monotonic
from quorumlog.util.threads import in_thread

PAUSE_SECONDS: Final = 2.0
"""Between two rounds, if the first had nothing to do."""
PAUSE_SECONDS_MIN: Final = 0.1
"""Even a run that is finishing pauses this long, so that it does not spin while it waits to retry."""


class Options(NamedTuple):
    """The arguments of `archive run`. `group` is the consumer group to which progress is committed.

    Archived records stay in the cluster for `local_ms`, and files in the store for `keep_ms`. With None, the archiver
    deletes nothing there.
    """

    topics: Sequence[str]
    group: str
    limits: FileLimits
    local_ms: int | None = None
    keep_ms: int | None = None
    until_idle: bool = False
    archive_id: str = ""
    iceberg: bool = False
    """Whether to give each topic an Iceberg table. One that exists is kept current in any case."""


class ArchiveRun:
    """One archiver. It keeps no state of its own: the files say how far each partition is.

    `note` takes messages for the user.
    """

    def __init__(
        self, source: Source, store: Store, options: Options, totals: Totals, note: Callable[[str], None]
    ) -> None:
        source.archive_id = options.archive_id
        self._source = source
        self._store = store
        self._options = options
        self._note = note
        keeper = partial(TableKeeper, store, creates=options.iceberg, patience_seconds=source.timeout / 2)
        self._tables = {name: keeper(name) for name in options.topics}
        self._topics = [TopicWork(name) for name in dict.fromkeys(options.topics)]
        trims = options.local_ms is not None
        self._group = ArchiveGroup(source, options.group, options.archive_id, trims=trims, place=store.location)
        self._copier = Copier(source, store, self._group, options.limits, totals)
        self._schemas = SchemaCopier(source, store, self._group, note)
        self._trimmer = None if options.local_ms is None else Trimmer(store, options.group, options.local_ms, note)
        self._serving = Serving(source, note)
        self._expirer = None if options.keep_ms is None else Expirer(source, store, self._tables, options.keep_ms, note)
        self._describing = Duty()
        """Asking the cluster for the topics' descriptions. Nothing is archived while that fails."""
        self._marking = Duty()
        self._committing = Duty()
        """Reporting the progress to the consumer group, by which nodes know that the archiver works."""
        self._failure_log = FailureLog(note)
        self._told_behind: set[str] = set()
        """The topics of which the user was last told that they fall behind."""

    async def check(self) -> None:
        """Raise QuorumlogError if a new topic cannot be archived, a permission is missing, or the store is unfit.

        A topic that the archive knows is no typing mistake. Its trouble is left to the rounds, so others go on.
        """
        for name, topic in (await self._source.topics(self._options.topics)).items():
            try:
                if isinstance(topic, QuorumlogError):
                    raise topic
                await self._check_archivable(topic)
            except QuorumlogError:
                if not await in_thread(partial(knows_topic, self._store, name)):
                    raise
        await check_may_report(self._source, self._group.name)
        await in_thread(partial(check_conditional_writes, self._store))
        await for_each(self._options.topics, lambda name: in_thread(partial(register_topic, self._store, name)))

    async def run(self, terminated: asyncio.Event) -> list[Failure]:
        """Archive until all partitions have stopped, and return what has failed.

        With `until_idle`, or once `terminated` is set, store the records that wait, however few, and return.
        Raises QuorumlogError for what only a new process can cure: another cluster, or keys that the store refuses.
        """
        while True:
            is_finishing = self._options.until_idle or terminated.is_set()
            has_grown = await self._round(is_finishing)
            all_need_operator = all(topic.has_stopped for topic in self._topics)
            if all_need_operator or (is_finishing and self._is_finished()):
                if self._options.until_idle and self._describing.error is None:
                    await self._commit(FINISHED)
                return self._failures()
            self._check_keys()
            self._failure_log.update(self._failures())
            if not has_grown:
                await self._pause(terminated, is_finishing)

    def _check_keys(self) -> None:
        """Raise once the store has refused the keys for the request timeout. A role's keys are renewed sooner."""
        for _, duty in self._duties():
            has_lasted = monotonic() - duty.failing_since >= self._source.timeout
            if duty.error is not None and duty.error.code == KEYS_REFUSED and has_lasted:
                raise duty.error

    async def _pause(self, terminated: asyncio.Event, is_finishing: bool) -> None:
        await asyncio.sleep(PAUSE_SECONDS_MIN)
        if not is_finishing:
            file_age_seconds = min(self._copier.limits_of(topic).age_ms for topic in self._topics) / 1000
            with suppress(TimeoutError):
                async with asyncio.timeout(min(PAUSE_SECONDS, file_age_seconds / 2)):
                    await terminated.wait()

    def _duties(self) -> Iterator[tuple[str, Duty]]:
        """Yield each duty, with what its failure means for the user."""
        yield "nothing is archived", self._describing
        yield f"the progress is not committed to group {self._group.name}", self._committing
        yield "deletions are not marked in the archive", self._marking
        yield "schemas are not archived, and so nothing is trimmed", self._schemas.duty
        # A deleted topic leaves nothing to archive. But if all are missing, this may be the wrong cluster.
        has_any_topic = not all(topic.is_deleted for topic in self._topics)
        for topic in self._topics:
            if not (topic.is_deleted and has_any_topic):
                yield f"{topic.name} is not archived", topic.checking
            yield from topic.duties()
            yield from self._tables[topic.name].duties()

    def _failures(self) -> list[Failure]:
        return [Failure(effect, duty.error) for effect, duty in self._duties() if duty.error is not None]

    def _is_finished(self) -> bool:
        """Whether all work is done, or has kept failing for the request timeout, so that the run may give up on it."""
        patience = self._source.timeout
        if self._describing.has_failed_for(patience):
            return True
        may_recover = any(duty.error is not None and not duty.has_failed_for(patience) for _, duty in self._duties())
        if may_recover:
            return False
        # Any error that is left will not be waited for.
        is_copying = any(not work.is_finished and work.copying.error is None for work in self._partitions())
        if is_copying or not all(table.is_finished for table in self._tables.values()):
            return False
        may_trim = self._trimmer is not None and self._schemas.duty.error is None
        upkeep = [work.trimming for work in self._trimmable_partitions() if may_trim]
        upkeep += [work.expiring for work in self._open_partitions() if self._expirer]
        return not any(duty.is_requested for duty in upkeep)  # a requested duty still waits for an attempt

    def _partitions(self) -> list[PartitionWork]:
        return [work for topic in self._topics for work in topic.partitions.values()]

    def _open_partitions(self) -> list[PartitionWork]:
        """The partitions to trim and expire: those whose chain's end has been found, except the schema registry's."""
        return [work for work in self._partitions() if work.archiver is not None and work.log.topic != SCHEMAS_TOPIC]

    def _trimmable_partitions(self) -> list[PartitionWork]:
        mirrored = {topic.name for topic in self._topics if topic.description and topic.description.mirrored}
        return [work for work in self._open_partitions() if work.log.topic not in mirrored]

    async def _round(self, is_finishing: bool) -> bool:
        """Return whether a chain has grown, so that more may be waiting."""
        await self._follow_topics()
        if self._describing.error is not None:
            return False
        before = self._positions()
        for topic in self._topics:
            await self._copier.open_chains(topic)
        await self._copier.look_at_logs(self._topics, is_finishing)
        await self._mark_deletions()
        await self._store_schemas()  # before the records that use them
        await self._commit()
        await self._copier.write_files(self._topics)
        for work in self._partitions():
            if work.copying.needs_operator:
                # The operator's decision may start another chain, so look the chain up again.
                work.archiver = None
        self._tell_of_pace()
        if self._positions() - before:  # a file may have records that are newer than the stored schemas
            await self._store_schemas()
        await self._commit()  # before the trim, so that a backup shows which chain has the trimmed records
        await self._tidy_up()
        for topic in self._topics:
            newest_paths = {archiver.log.partition: archiver.newest_path for archiver in topic.archivers()}
            await self._tables[topic.name].keep(newest_paths, is_finishing)
        await self._commit()
        return bool(self._positions() - before)

    async def _mark_deletions(self) -> None:
        """Tell the readers that ask no cluster of what `delete-records` has removed."""
        with self._marking.attempt():
            for topic in self._topics:
                if not (due := [one for one in topic.archivers() if one.deleted_below > one.marked_below]):
                    continue
                deletions = await in_thread(partial(Deletions, self._store, topic.name))
                for archiver in due:
                    partition = archiver.log.partition
                    await in_thread(partial(deletions.mark, archiver.chain.id, partition, archiver.deleted_below))
                    archiver.marked_below = archiver.deleted_below
                    self._tables[topic.name].note_deletion(partition)

    async def _store_schemas(self) -> None:
        # A cluster of which no topic is accepted may be the wrong one, whose ids would clash with the archive's.
        if any(topic.description is not None or topic.name == SCHEMAS_TOPIC for topic in self._topics):
            await self._schemas.store_end()

    def _tell_of_pace(self) -> None:
        behind = {topic.name for topic in self._topics if topic.is_behind}
        for name in sorted(behind - self._told_behind):
            self._note(f"warning: the archive of {name} falls behind: records arrive faster than they are stored")
        for name in sorted(self._told_behind - behind):
            self._note(f"the archive of {name} no longer falls behind")
        self._told_behind = behind

    async def _follow_topics(self) -> None:
        """Notice added partitions, changed configs, and topics that were deleted or created again."""
        # Each refusal is a line in the audit log, so a refused topic is left out until its pause has passed.
        asked = [topic for topic in self._topics if not topic.pauses_after_refusal]
        with self._describing.attempt():
            described = await self._source.topics([topic.name for topic in asked])
            for topic in asked:
                was_deleted = topic.is_deleted
                if topic.checking.is_due:
                    with topic.checking.attempt():
                        await self._follow(topic, described[topic.name])
                if topic.is_deleted and not was_deleted:
                    self._note(f"warning: topic {topic.name!r} no longer exists, so nothing more of it is archived")
                if topic.checking.error is not None:
                    topic.refuse(described[topic.name])  # nothing of it is archived until a check succeeds
        if isinstance(self._describing.error, WrongCluster):  # another cluster answers at the address: end the run
            raise self._describing.error

    async def _follow(self, topic: TopicWork, described: TopicDescription | QuorumlogError) -> None:
        """Go on with a topic's latest description. Raises QuorumlogError if the topic cannot be archived."""
        if isinstance(described, QuorumlogError):
            raise described
        known = topic.description
        # The source returns the same object while the cluster's metadata is unchanged.
        if described is known:
            return
        check_not_compacted(described)
        is_promoted = known is not None and known.mirrored and not described.mirrored
        if known is None or is_promoted or chain_id_of(known) != chain_id_of(described):  # the last needs another chain
            await self._prepare_new_topic(described)
        elif self._trimmer and not described.mirrored and _has_retention(described) and not _has_retention(known):
            self._note(
                f"warning: topic {topic.name!r} has a retention again, which may delete records before they are "
                "archived; restart the archiver to turn it off"
            )
        topic.accept(described)

    async def _check_archivable(self, topic: TopicDescription) -> None:
        """Raise QuorumlogError if the topic is compacted, or belongs to a queue."""
        check_not_compacted(topic)
        for queue in await list_queues(self._source.cluster, name="", deadline=self._source.deadline()):  # all queues
            if queue.owns_topic and queue.topic_id == topic.topic_id:
                raise stops.owned_by_queue(topic.name, queue.name)

    async def _prepare_new_topic(self, topic: TopicDescription) -> None:
        """Check a topic that is new to this run, and turn its retention off if the archiver is to trim it."""
        await self._check_archivable(topic)
        await decided_lives(self._store, chain_id_of(topic))  # raises if the operator must act first
        if self._trimmer and topic.mirrored:
            # A promotion would find records missing. With a retention of its own, it would not follow the source's.
            self._note(f"{topic.name} is a mirror's copy, so --local waits for its promotion")
        elif self._trimmer and _has_retention(topic):
            await self._source.turn_retention_off(topic)
            self._note(
                f"{topic.name}: set retention.ms and retention.bytes to -1; now only the archiver deletes records"
            )

    def _positions(self) -> set[tuple[Log, Offset]]:
        return {(archiver.log, archiver.position) for topic in self._topics for archiver in topic.archivers()}

    async def _commit(self, healthy_state: str = RUNNING) -> None:
        """Report each partition's progress. Those without trouble get `healthy_state`."""
        commits = {log: commit for topic in self._topics for log, commit in topic.commits(healthy_state)}
        commits.update(self._schemas.commits(healthy_state))
        with self._committing.attempt():
            await self._group.commit(commits)

    async def _tidy_up(self) -> None:
        topics = [topic for topic in self._topics if topic.name != SCHEMAS_TOPIC]
        if self._trimmer is not None and self._schemas.duty.error is None:
            await self._serving.offer(topic.description for topic in topics if topic.description is not None)
            due = [work for work in self._trimmable_partitions() if work.trimming.is_due]
            await self._trimmer.trim(due, lacks_schemas=self._schemas.is_refused)
        if self._expirer is not None:
            await for_a_round([work for work in self._open_partitions() if work.expiring.is_due], self._expirer.expire)
            for topic in topics:
                if (topic.description is not None or topic.is_deleted) and topic.expiring.is_due:
                    await self._expirer.expire_older_chains(topic)


def _has_retention(topic: TopicDescription) -> bool:
    """Whether the cluster deletes records by itself. An unset `retention.ms` has a default limit; bytes have none."""
    return topic.configs.get("retention.ms") != "-1" or topic.configs.get("retention.bytes", "-1") != "-1"
