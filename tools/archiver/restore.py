"""Brings a range of an archive back as a topic.

The target's offsets count the selected records of each partition from 0. So the target itself tells how far an
interrupted run has come, and nothing else is stored.

A *life* is a topic from its creation or full restore on. The archive keeps its files in a *chain*, whose id also
names the life. A *link* says which older chain a chain continues, and from which offset in each partition.
After `cluster recover`, a life goes on in a further chain, whose link is marked `recovery`.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumlog.archive.deletions import Deletions
from quorumlog.archive.history import History
from quorumlog.archive.lives import Lives, read_lives
from quorumlog.archive.names import ChainId, list_partitions
from quorumlog.archive.rows import Rows, slice_columns
from quorumlog.archive.selection import Lacking, Selection, select
from quorumlog.archive.store import Store
from quorumlog.descriptions import TopicDescription
from quorumlog.errors import ArchiveError, InvalidRequest, NotAuthorized, QuorumlogError, UnknownTopic
from quorumlog.proto.batch import RecordColumns
from quorumlog.tools.archiver import restore_target
from quorumlog.tools.archiver.schemas.restoring import SchemaProvider
from quorumlog.tools.archiver.source import Log, Source, logs_of
from quorumlog.util.threads import in_thread

PARTITIONS_AT_ONCE: Final = 4


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """The arguments of `archive restore`.

    A topic that was restored, promoted or created again has several *lives* in the archive. `chain` names the one to
    read. None means the life that the cluster has now, or the newest if the archive does not know that one.
    """

    topic: str
    target: str
    selection: Selection
    chain: str | None = None
    replicas: int | None = None
    skip_gaps: bool = False
    skip_schemas: bool = False


@dataclass(slots=True)
class RestoreResult:
    """What a restore has done so far."""

    partitions: int = 0
    written: int = 0
    """Records that this run has appended."""
    written_earlier: int = 0
    """Records that an earlier run had appended."""
    notes: list[str] = field(default_factory=list)
    """What the range may lack, for the operator."""


@dataclass(slots=True)
class _Partition:
    """One partition that is being restored. `history` reads its archived records, which end at `archived_end`."""

    number: int
    history: History
    archived_end: int
    remaining: Selection
    """What the target does not have yet."""
    target_end: int = 0
    """The offset that the next record gets."""


class Restore:
    """One run of `archive restore`. `on_progress` is called after each batch."""

    def __init__(
        self, source: Source, store: Store, request: RestoreRequest, on_progress: Callable[[RestoreResult], None]
    ) -> None:
        self._source = source
        self._store = store
        self._request = request
        self._on_progress = on_progress
        self._result = RestoreResult()
        self._schemas = SchemaProvider(source, store)

    async def run(self) -> RestoreResult:
        """Create the target if it is missing, and append what it lacks. Raises QuorumlogError."""
        request = self._request
        partitions = await self._find_partitions()
        try:
            target = await self._source.topic(request.target)
        except UnknownTopic:
            await self._check_not_empty(partitions)
            target = await restore_target.create_target(self._source, request.target, len(partitions), request.replicas)
        else:
            # Partitions that the topic has gained since the first run matter only if they have files.
            partitions = [
                partition
                for partition in partitions
                if partition.archived_end > 0 or partition.number < len(target.partitions)
            ]
            needed_count = max([partition.number + 1 for partition in partitions], default=0)
            restore_target.check_target(target, needed_count)
            await _for_each(partitions, partial(self._resume, logs_of(target)))
        self._result.partitions = len(target.partitions)
        await _for_each(partitions, partial(self._copy, logs_of(target)))
        if added := self._schemas.added:
            self._result.notes.append(f"schemas added to this cluster's registry, with their ids: {added}")
        return self._result

    # -- what the archive has

    async def _find_partitions(self) -> list[_Partition]:
        """Choose the life to restore, and find where the archive of each of its partitions ends."""
        name = self._request.topic
        lives = await in_thread(partial(read_lives, self._store, name))
        if not lives.all():
            message = f"the archive {self._store.location} has no topic {name}"
            raise ArchiveError(message, hint="see quorumlog archive status")
        if self._request.chain is None:
            # A missing link would silently leave out the older chain.
            lives.check_links(self._store)
        present = await self._present_topic()
        present_life = None
        if present is not None:
            present_life = lives.life_of(ChainId(name, present.topic_id, present.created_at_ms))
        life = self._choose_life(lives, present_life)
        # The cluster's logs can be compared with the archive only if they are of the life that is restored.
        logs = logs_of(present) if present is not None and life == present_life else []
        if logs and self._request.target == name:
            raise restore_target.unfit(name, "is the one that was archived")
        count = max(len(logs), await in_thread(partial(_count_partitions, self._store, lives, life)))
        deletions = await in_thread(partial(Deletions, self._store, name))

        async def look_at(number: int) -> _Partition:
            # The stages are the chains that hold this partition's records, newest first.
            stages = lives.stages(life, number)
            deleted_below = deletions.deleted_below(stages[0].chain, number)
            if number < len(logs):  # no archiver may have run since the latest deletion
                with suppress(NotAuthorized):
                    deleted_below = max(deleted_below, (await self._source.bounds_of(logs[number])).deleted_below)
            if self._request.selection.offsets.start < deleted_below:
                self._result.notes.append(f"{name}[{number}]: the records before offset {deleted_below} were deleted")
            history = History(self._store, stages, number, deleted_below)
            partition = _Partition(number, history, await in_thread(history.end_offset), self._request.selection)
            if number < len(logs):
                await self._compare_with_log(partition, logs[number])
            return partition

        return await _for_each(range(count), look_at)

    async def _present_topic(self) -> TopicDescription | None:
        """Describe the archived topic as the cluster has it now; None if it is missing or hidden from the user."""
        try:
            return await self._source.topic(self._request.topic)
        except UnknownTopic, NotAuthorized:
            return None

    def _choose_life(self, lives: Lives, present: ChainId | None) -> ChainId:
        """The life that the request names. By default the `present` one if it is archived, or else the newest."""
        by_name = {life.name: life for life in lives.all()}
        name = self._request.chain
        if name is None:
            return present if present is not None and present.name in by_name else lives.all()[-1]
        if name not in by_name:
            message = f"topic {self._request.topic!r} has no chain {name!r}"
            raise InvalidRequest(message, hint=f"use {' or '.join(by_name)}")
        return by_name[name]

    async def _compare_with_log(self, partition: _Partition, log: Log) -> None:
        """Check for selected offsets beyond the archive's end, which the files alone cannot show.

        If the log starts after that end, records are missing. If it ends after it, some are not archived yet.
        """
        if self._request.selection.offsets.stop <= partition.archived_end:
            return
        try:
            in_cluster = await self._source.offsets(log)
        except NotAuthorized:
            return
        if in_cluster.start > partition.archived_end:
            error = await in_thread(partial(partition.history.ends_early, in_cluster.start))
            if not self._request.skip_gaps:
                error.hint += "; --skip-gaps restores the rest"
                raise error
            self._result.notes.append(error.message)
        if in_cluster.stop > partition.archived_end:
            self._result.notes.append(f"{log}: offsets from {partition.archived_end} on are not archived yet")

    async def _check_not_empty(self, partitions: Sequence[_Partition]) -> None:
        """Raise InvalidRequest if no partition has a selected record."""
        for partition in partitions:
            selected = select(partition.history, partition.remaining, partition.archived_end)
            if await in_thread(partial(any, (isinstance(part, Rows) for part in selected))):
                return
        raise InvalidRequest(
            f"the archive has no record of topic {self._request.topic!r} in this range; nothing was changed",
            hint="check --from and --to; quorumlog archive status shows what is archived",
        )

    async def _remaining_rows(self, partition: _Partition) -> AsyncIterator[Rows]:
        """Yield the selected records that the target lacks. `select` reads files, so it is advanced in a thread."""
        selected = select(partition.history, partition.remaining, partition.archived_end)
        while (part := await in_thread(lambda: next(selected, None))) is not None:
            if isinstance(part, Lacking):
                self._report(partition, part)
            else:
                yield part

    def _report(self, partition: _Partition, lacking: Lacking) -> None:
        """Note offsets that the archive lacks. A gap within the archive is an error, unless gaps are to be skipped.

        Offsets before the archive's oldest record are no gap.
        """
        offsets = lacking.offsets
        message = f"{self._request.topic}[{partition.number}]: the archive lacks offsets {offsets[0]} to {offsets[-1]}"
        if lacking.is_gap and not self._request.skip_gaps:
            raise ArchiveError(message, hint="add --skip-gaps to restore the rest")
        self._result.notes.append(message)

    # -- writing

    async def _resume(self, logs: Sequence[Log], partition: _Partition) -> None:
        """Pass over as many records as the target has, and make sure that the last of them is the same."""
        log = logs[partition.number]
        in_target = await self._source.offsets(log)
        count = in_target.stop
        if count == 0:
            return
        archived_offset = None
        if in_target.start == 0:  # a target that has lost its first records is refused too
            last_record = await restore_target.record_at(self._source, log, count - 1)
            if last_record is not None:
                archived_offset = await self._offset_if_equal(partition, count - 1, last_record)
        if archived_offset is None:
            raise restore_target.unfit(log.topic, f"has other records in partition {log.partition} than this range")
        later_offsets = range(archived_offset + 1, partition.remaining.offsets.stop)
        partition.remaining = partition.remaining._replace(offsets=later_offsets)
        partition.target_end = count
        self._result.written_earlier += count

    async def _offset_if_equal(self, partition: _Partition, index: int, record: RecordColumns) -> int | None:
        """The archive's offset of the selected record at `index`; None if that is not `record`, or there are fewer."""
        async for rows in self._remaining_rows(partition):
            if index < len(rows.offsets):
                is_equal = slice_columns(rows.columns, slice(index, index + 1)) == record
                return rows.offsets[index] if is_equal else None
            index -= len(rows.offsets)
        return None

    async def _copy(self, logs: Sequence[Log], partition: _Partition) -> None:
        async for rows in self._remaining_rows(partition):
            if not self._request.skip_schemas:
                await self._schemas.provide(rows.columns)
            for batch in restore_target.encode_batches(rows.columns):
                await restore_target.append_at(self._source, logs[partition.number], partition.target_end, batch)
                partition.target_end += batch.count
                self._result.written += batch.count
                self._on_progress(self._result)


def _count_partitions(store: Store, lives: Lives, life: ChainId) -> int:
    """One more than the highest partition that has files in this life, or that one of its links names."""
    numbers = list_partitions(store, life)
    for link in lives.links.values():
        if link is not None and link.life == life:
            numbers += link.partitions.keys()
    return max(numbers, default=-1) + 1


async def _for_each[T, R](items: Sequence[T], step: Callable[[T], Awaitable[R]]) -> list[R]:
    """Run `step` for a few items at a time. After a failure no more begin, and it is raised once the others end."""
    slots = asyncio.Semaphore(PARTITIONS_AT_ONCE)
    results: dict[int, R] = {}
    failures: list[QuorumlogError] = []

    async def run(index: int, item: T) -> None:
        async with slots:
            try:
                if not failures:
                    results[index] = await step(item)
            except QuorumlogError as error:
                failures.append(error)

    await asyncio.gather(*(run(index, item) for index, item in enumerate(items)))
    if failures:
        raise failures[0]
    return [results[index] for index in range(len(items))]
