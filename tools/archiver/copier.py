"""The copying in one round of `archive run`: find the chains' ends, look at the logs, write the files that are due.

A chain is the sequence of files that holds one partition's records; the next file begins at its end.
A topic that is restored, promoted or created again is a new *life* of its name, with chains of its own.
`for_a_round` works on a few partitions at a time, and leaves those that it does not reach soon to the next round.
While a run `is_finishing`, it stores what the logs hold now, however little, and then exits.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from quorumlog.archive.store import Store
from quorumlog.errors import Diverged, OffsetOutOfRange, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset
from quorumlog.tools.archiver.backlog import FileLimits
from quorumlog.tools.archiver.duty import for_a_round
from quorumlog.tools.archiver.partition import PartitionArchiver
from quorumlog.tools.archiver.progress import ArchiveGroup, check_not_vanished
from quorumlog.tools.archiver.source import Log, Source
from quorumlog.tools.archiver.topic import PartitionWork, TopicWork, chain_id_of, close_if_replaced, decided_lives
from quorumlog.util.clock import monotonic, wall_ms


@dataclass(slots=True)
class Totals:
    """What this run has stored, and how many offsets still wait."""

    records: int = 0
    files: int = 0
    lag: int = 0


class Copier:
    """Copies records to files. Methods raise nothing: a failure is recorded in its partition's `copying` duty.

    That `Duty` keeps the latest error, and is not due again until a pause has passed.
    """

    def __init__(self, source: Source, store: Store, group: ArchiveGroup, limits: FileLimits, totals: Totals) -> None:
        self._source = source
        self._store = store
        self._group = group
        self._limits = limits
        self._large_file_lock = asyncio.Lock()
        """Held while a large file is built, so that only one is in memory."""
        self._totals = totals

    def limits_of(self, topic: TopicWork) -> FileLimits:
        """When a file of this topic is due."""
        return self._limits.within_retention({} if topic.description is None else topic.description.configs)

    async def open_chains(self, topic: TopicWork) -> None:
        """Create a PartitionArchiver, placed at the end of its chain, for each partition that has none."""
        unopened = [work for work in topic.partitions.values() if work.archiver is None and work.copying.is_due]
        if topic.description is None or not unopened:
            return
        try:
            # This raises if an operator has yet to say how this life relates to older ones, or has named its successor.
            lives = await decided_lives(self._store, chain_id_of(topic.description))
        except QuorumlogError as error:
            for work in unopened:
                work.copying.fail(error)
            return
        life = lives.life_of(chain_id_of(topic.description))

        async def open_chain(work: PartitionWork) -> None:
            stages = lives.stages(life, work.log.partition)  # the partition's present chain, and those it continues
            archiver = PartitionArchiver(self._source, self._store, work.log, stages)
            try:
                has_files = await archiver.find_end()
                if not has_files:
                    # Raise if the chain once had files, and the cluster no longer has their records.
                    await check_not_vanished(self._group, self._source, archiver)
                await archiver.find_first_offset()
            except QuorumlogError as error:
                work.copying.fail(error)
            else:
                work.archiver = archiver

        await for_a_round(unopened, open_chain)

    async def look_at_logs(self, topics: Sequence[TopicWork], is_finishing: bool) -> None:
        """Learn where each log ends, and whether it still has the offset at which the next file must begin."""
        works = {log: work for topic in topics for log, work in topic.partitions.items() if work.copying.is_due}
        archivers = {log: work.archiver for log, work in works.items() if work.archiver is not None}
        answers = await self._source.bounds({log: archiver.position for log, archiver in archivers.items()})
        # The logs that refuse a fetch at the end of their chain, each with its refusal.
        refusals: dict[Log, OffsetOutOfRange | Diverged] = {}
        answered = []
        for log, result in answers.items():
            if isinstance(result, OffsetOutOfRange | Diverged):
                refusals[log] = result
            elif isinstance(result, QuorumlogError):
                works[log].copying.fail(result)
            else:
                if archivers[log].was_held_before(result.leader_epoch):
                    works[log].trimming.request()  # only that tells the leader of the hold, which may stop writes
                archivers[log].note_bounds(result)
                answered.append(archivers[log])
                if is_finishing and works[log].final_offset is None:
                    works[log].final_offset = result.last_stable_offset

        async def reposition(log: Log) -> None:
            """Move on if no record is lost, as when another archiver was faster. Otherwise record a failure."""
            with works[log].copying.attempt():
                await archivers[log].reposition(refusals[log])
                await archivers[log].begin_if_emptied(refusals[log])
                works[log].request_upkeep()

        await for_a_round(refusals, reposition)

        async def confirm(archiver: PartitionArchiver) -> None:
            try:
                await archiver.confirm()
            except QuorumlogError as error:
                works[archiver.log].copying.fail(error)

        await for_a_round([archiver for archiver in answered if not archiver.is_confirmed], confirm)
        answered = [archiver for archiver in answered if archiver.is_confirmed]
        await self._take_samples(answered)
        for archiver in answered:
            # An answer from the log clears an earlier error, unless a file that has failed is still to be written.
            work = works[archiver.log]
            must_retry_file = work.owes_file and archiver.lag > 0
            if not must_retry_file:
                work.copying.succeed()
        self._count_lag(topics)

    async def _take_samples(self, archivers: Sequence[PartitionArchiver]) -> None:
        """Fetch one batch of each log that has grown, to estimate how many bytes wait for a file."""
        grown = {archiver.log: archiver for archiver in archivers if archiver.has_unsampled_offsets}
        positions = {log: Offset(archiver.backlog.sampled_end) for log, archiver in grown.items()}
        for log, result in (await self._source.first_batches(positions)).items():
            if isinstance(result, pb.FetchedPartition):
                grown[log].note_sample(result)

    async def write_files(self, topics: Sequence[TopicWork]) -> None:
        """Write one file for each partition where one is due."""
        now_ms = wall_ms()
        due = []
        for topic in topics:
            limits = self.limits_of(topic)
            for work in topic.partitions.values():
                if work.wants_file(limits, now_ms):
                    due.append(work)
                elif work.is_caught_up(limits, now_ms):
                    work.pace.note_caught_up()
        due.sort(key=lambda work: work.last_write_at)  # the round may not reach all, so the longest wait goes first
        await for_a_round(due, partial(self._write_file, topics))

    async def _write_file(self, topics: Sequence[TopicWork], work: PartitionWork) -> None:
        assert work.archiver is not None, "only a partition with an archiver wants a file"
        work.last_write_at = monotonic()
        work.owes_file = True
        with work.copying.attempt():
            if await close_if_replaced(self._store, work):
                return
            footer = await work.archiver.write_file(self._limits.size_bytes, self._large_file_lock)
            work.owes_file = False
            work.pace.note_file(work.archiver.lag, monotonic())
            work.request_upkeep()
            if footer is not None:
                self._totals.files += 1
                self._totals.records += footer.records
        self._count_lag(topics)

    def _count_lag(self, topics: Sequence[TopicWork]) -> None:
        self._totals.lag = sum(archiver.lag for topic in topics for archiver in topic.archivers())
