"""The fetcher of a consumer that has an archive: a copy of its topics' records in files outside the cluster.

A *cursor* is the consumer's state of one partition. A *lookup* asks a node for the offsets at which cursors start and
stop, when these are given as "earliest", "latest" or a time. A cursor's *generation* rises when it is moved or given
up, which makes the results of earlier requests outdated.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, override

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.consuming.archive_source import ArchivedRecords, ArchiveSource
from quorumlog.aio.consuming.fetcher import Fetcher, list_offsets
from quorumlog.aio.rpc.channels import Connection
from quorumlog.archive.names import ChainId
from quorumlog.archive.reading import ArchiveFile
from quorumlog.core.consumer.archive_reads import ArchiveRead, ArchiveReads
from quorumlog.core.consumer.cursor import Cursor
from quorumlog.core.consumer.fetch_requests import Lookup, list_offsets_partition
from quorumlog.core.consumer.fetcher import FetchCore
from quorumlog.errors import QuorumlogError, from_wire, unexpected
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import TopicPartition
from quorumlog.util.clock import monotonic
from quorumlog.util.threads import in_thread

THREADS_MAX = 8
STOP_SECONDS = 2.0
"""How long a close waits for the threads. One that is inside pyarrow when Python exits could crash the process."""
_METADATA_SECONDS = 10.0
"""The timeout for asking the cluster about a topic."""


class ArchiveFetcher(Fetcher):
    """A Fetcher that reads offsets below a log's start from the archive, whose IO runs in threads.

    It also consults the archive when it looks up the offset for "earliest" or for a time.
    """

    def __init__(self, cluster: Cluster, core: FetchCore, source: ArchiveSource) -> None:
        super().__init__(cluster, core)
        self._source = source
        self._reads = ArchiveReads(core)
        self._last_files: dict[Cursor, ArchiveFile] = {}
        """The file that each partition is in, while it is being read from the archive."""
        self._thread_slots = asyncio.Semaphore(THREADS_MAX)
        self._threads: set[asyncio.Task[Any]] = set()
        """A task for each running thread, so that `stop` can wait for them."""

    @override
    async def stop(self) -> None:
        await super().stop()
        self._last_files.clear()
        if self._threads:
            _, stuck = await asyncio.wait(self._threads, timeout=STOP_SECONDS)
            for task in stuck:
                task.cancel()

    # -- reading

    @override
    def _start_requests(self, now: float) -> None:
        super()._start_requests(now)
        # Forget the files of the partitions that are no longer read from the archive.
        for cursor in list(self._last_files):
            has_reached_log = cursor.fetch_offset >= cursor.archived_below
            if has_reached_log or not cursor.active:
                del self._last_files[cursor]
        for read in self._reads.begin_due(now):
            self._spawn(read, partial(self._read, read))

    async def _read(self, read: ArchiveRead) -> None:
        cursor = read.cursor
        try:
            topic = await self._life_of(cursor)
            offsets = range(read.offset, read.below)
            last_file = self._last_files.pop(cursor, None)
            fetch = partial(self._source.read, topic, cursor.tp.partition, offsets, last_file, cursor.times_ms)
            result = await self._in_thread(fetch)
        except Exception as error:  # noqa: BLE001 - nobody awaits this task, so the next read raises it
            self._reads.failed(read, self._error_for_cursor(error), monotonic())
        else:
            if isinstance(result, ArchivedRecords):
                self._last_files[cursor] = result.file
                self._reads.found_records(read, result.batches, result.end)
            else:
                self._reads.found_nothing(read, result.end, is_gap=result.is_gap)
        self.news.set()  # wakes the consumer, if it waits for records
        self.wake()  # starts the next reads and fetches

    # -- looking up

    @override
    async def _list_offsets(
        self, connection: Connection, lookup: Lookup, request: pb.ListOffsetsRequest
    ) -> pb.ListOffsetsResponse:
        """Ask the node first and the archive second: what is trimmed in between is in the archive by then."""
        response = await list_offsets(connection, request)
        questions = [question for question in request.partitions if not question.latest]  # only the log has "latest"
        # The archive is searched below each log's start. An answer to "earliest" is that start; for a time, ask for it.
        log_starts = response
        if any(not question.earliest for question in questions):
            earliest = [
                list_offsets_partition(question.topic_id, question.topic, question.partition, "earliest")
                for question in questions
            ]
            for question in earliest:
                question.local_only = True
            log_starts = await list_offsets(connection, pb.ListOffsetsRequest(partitions=earliest))
        answer_of = {(listed.topic_id, listed.partition): listed for listed in response.offsets}
        log_start_of = {(listed.topic_id, listed.partition): listed for listed in log_starts.offsets}
        # A lookup has one request for where reading starts, and one for where it stops.
        is_start = request is lookup.starts
        corrections = []
        for question in questions:
            key = (question.topic_id, question.partition)
            if key in answer_of and key in log_start_of and answer_of[key].error.code == pb.OK:
                corrections.append(self._lower_answer(lookup, question, answer_of[key], log_start_of[key], is_start))
        await asyncio.gather(*corrections)
        return response

    async def _lower_answer(
        self,
        lookup: Lookup,
        question: pb.ListOffsetsPartition,
        answer: pb.ListedOffset,
        log_start: pb.ListedOffset,
        is_start: bool,
    ) -> None:
        """Lower the node's `answer` if the archive has an earlier one.

        On an error, the partition is removed from `lookup`, and its cursor gets the error.
        """
        tp = TopicPartition(question.topic, question.partition)
        cursor = self._core.cursors.get(tp)
        # The partition may have been given up meanwhile, or the lookup's first request may have failed for it.
        if cursor is None or cursor not in lookup.generations:
            return
        if log_start.error.code == pb.OK and log_start.offset == log_start.deleted_below:  # the log has all there is
            return
        try:
            if log_start.error.code != pb.OK:
                raise from_wire(log_start.error)
            topic = await self._life_of(cursor)
            archived = range(log_start.deleted_below, log_start.offset)
            if question.earliest:
                search = partial(self._source.first_offset, topic, tp.partition, archived)
            else:
                search = partial(
                    self._source.offset_at,
                    topic,
                    tp.partition,
                    archived,
                    question.timestamp_ms,
                    local_offset=answer.offset,
                    is_start=is_start,
                )
            offset = await self._in_thread(search)
        except Exception as error:  # noqa: BLE001 - the cursor gets it, and other partitions go on
            generation = lookup.generations.pop(cursor)
            # Another generation means that the cursor was moved meanwhile, so this lookup no longer matters.
            if cursor.generation == generation:
                cursor.fetching = False
                self._core.back_off(cursor, self._error_for_cursor(error), monotonic())
            return
        if offset < answer.offset:
            answer.offset = offset
            # The node's epochs belong to its own answer.
            answer.ClearField("leader_epoch")
            answer.ClearField("visible_end_epoch")

    # -- shared by reading and looking up

    async def _life_of(self, cursor: Cursor) -> ChainId:
        """Identify the cursor's topic as the archive does: by name, id and creation time."""
        name = cursor.tp.topic
        topic = self._cluster.cache.topics.get(name)
        if topic is None or topic.topic_id != cursor.topic_id:
            topic = await self._cluster.topic(name, _METADATA_SECONDS)
        if topic.topic_id != cursor.topic_id:
            raise from_wire(pb.Error(code=pb.UNKNOWN_TOPIC, message=f"topic {name} was deleted, and created again"))
        return ChainId(name, topic.topic_id, topic.description.created_at_ms)

    async def _in_thread[T](self, function: Callable[[], T]) -> T:
        async with self._thread_slots:
            thread = asyncio.ensure_future(in_thread(function))
            self._threads.add(thread)
            thread.add_done_callback(self._forget_thread)
            return await asyncio.shield(thread)  # a thread cannot be cancelled, so its task must outlive the caller

    def _forget_thread(self, thread: asyncio.Task[Any]) -> None:
        self._threads.discard(thread)
        if not thread.cancelled():
            thread.exception()  # after a close nobody awaits it, and asyncio would log its error

    def _error_for_cursor(self, error: Exception) -> QuorumlogError:
        """Return the error for the cursor. Warn of one that is retried, which the program would never see."""
        if not isinstance(error, QuorumlogError):
            return unexpected("reading the archive", error)
        if error.retriable:
            self._core.warn_of_archive(error, monotonic())
        return error
