"""Copies a running cluster into a folder.

Partitions cannot be stopped together, so consistency comes from the order of reading: first what was consumed (group
offsets, then each partition's checkpoint with its acks), and only then the records up to each log's end. Whatever was
written before a saved commit or ack is therefore saved too, and so are all records of a transaction that had ended at
any checkpoint.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.groups import Groups
from quorumlog.aio.transactions import Transactions
from quorumlog.backup.folder import Backup, BackupError, Folder, LogFile
from quorumlog.backup.remote import OnProgress, Partition, Remote, for_each, partitions_of
from quorumlog.errors import OffsetOutOfRange, UnknownGroup, UnknownTopic
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterSnapshot
from quorumlog.util.clock import wall_ms

FILE_BYTES = 8 << 20
ATTEMPTS = 10
POLL_SECONDS = 0.05


class _LogChanged(Exception):
    """Entries that a checkpoint needs are gone: another leader has dropped them, or the partition was recovered."""


class BackupRun:
    """One run of `backup create`."""

    def __init__(self, remote: Remote, folder: Folder, on_progress: OnProgress) -> None:
        self.copied_bytes = 0
        self.notes: list[str] = []
        self._remote = remote
        self._folder = folder
        self._on_progress = on_progress
        self._stage = ""
        self._contents = bp.Contents()
        self._deleted: set[str] = set()

    async def run(self) -> Backup:
        """Add a backup to the folder. Raises QuorumlogError or OSError."""
        previous = self._folder.load() if self._folder.numbers() else None
        cluster = await self._export_cluster()
        if previous is not None and previous.contents.cluster.cluster_id != cluster.cluster_id:
            raise BackupError(f"{self._folder.path} holds backups of another cluster", hint="name a new folder")
        await self._each("copying", partitions_of(cluster.topics), self._copy_ahead)
        for _ in range(ATTEMPTS):
            with suppress(_LogChanged):
                await self._attempt()
                break
        else:
            message = f"logs were dropped before they could be copied, {ATTEMPTS} times"
            raise BackupError(message, hint="run quorumlog doctor to see why leaders change, then run this again")
        if previous is not None:
            self._compare_with(previous)
        return self._folder.commit(self._contents)

    async def _export_cluster(self) -> ClusterSnapshot:
        cluster = await self._remote.export_cluster()
        if name := next((topic.name for topic in cluster.topics if topic.restoring), None):
            raise BackupError(f"topic {name!r} is being restored", hint="finish the restore, or delete its topics")
        return cluster

    async def _attempt(self) -> None:
        self._contents, self._deleted = bp.Contents(created_at_ms=wall_ms()), set()
        await self._await_commits()
        groups = await Groups(self._remote.cluster).list(timeout=self._remote.timeout)
        await for_each([one.group for one in groups], self._save_offsets)
        await self._await_commits()
        cluster = self._contents.cluster
        cluster.CopyFrom(await self._export_cluster())
        partitions = partitions_of(cluster.topics)
        # A redrive may reopen the original record before it settles the dead letter, which writes no new record.
        targets = {queue.policy.dead_letters for queue in cluster.queues if not queue.owns_topic}
        early = {queue.topic for queue in cluster.queues if queue.name in targets}
        await self._each("saving state", [one for one in partitions if one.topic.name in early], self._save_state)
        await self._each("saving state", [one for one in partitions if one.topic.name not in early], self._save_state)
        await self._await_commits()
        await self._each("catching up", partitions, self._save_tail)
        for topic in [topic for topic in cluster.topics if topic.name in self._deleted]:
            self.notes.append(f"topic {topic.name!r} was deleted during the backup, and is left out")
            for partition in topic.partitions:
                self._contents.partitions.pop(partition.group_id, None)
            cluster.topics.remove(topic)
        for queue in [queue for queue in cluster.queues if queue.topic in self._deleted]:
            cluster.queues.remove(queue)

    async def _each(
        self, stage: str, partitions: Sequence[Partition], work: Callable[[Partition], Awaitable[None]]
    ) -> None:
        async def one(position: int) -> None:
            self._stage = f"{stage}: partition {position + 1} of {len(partitions)}"
            self._on_progress(self._stage, self.copied_bytes)
            try:
                await work(partitions[position])
            except UnknownTopic:
                self._deleted.add(partitions[position].topic.name)

        await for_each(range(len(partitions)), one)

    async def _await_commits(self) -> None:
        """Wait until the transactions that are committing now have all their markers."""
        deadline = Deadline(self._remote.timeout)

        async def committing() -> set[str]:
            found = await Transactions(self._remote.cluster).list(timeout=self._remote.timeout)
            return {one.transactional_id for one in found if one.state == "committing"}

        waiting = await committing()
        while waiting:
            if deadline.passed:
                raise BackupError(f"transaction {min(waiting)!r} cannot finish", hint="run quorumlog doctor")
            await asyncio.sleep(POLL_SECONDS)
            waiting &= await committing()

    async def _save_offsets(self, group: str) -> None:
        request = pb.DescribeGroupRequest(group=group)
        with suppress(UnknownGroup):
            found: pb.DescribeGroupResponse = await self._remote.ask_coordinator(
                group, lambda to, t: to.groups.DescribeGroup(request, timeout=t)
            )
            self._contents.groups.add(group=group, offsets=found.offsets)

    async def _copy_ahead(self, partition: Partition) -> None:
        """Copy the bulk first, so that the checkpoints lie close together."""
        checkpoint, known = await self._checkpoint(partition)
        with suppress(_LogChanged):
            await self._copy(partition, checkpoint.first_index, checkpoint.last, known)

    async def _save_state(self, partition: Partition) -> None:
        checkpoint, known = await self._checkpoint(partition)
        files, serials = self._contents.partitions[partition.group_id], self._contents.ended_serials
        for one in checkpoint.state.transactions.producers:
            is_open = bool(one.transactional_id)
            serials[one.producer_id] = max(serials[one.producer_id], one.serial - is_open)
        checkpoint.state.ClearField("timers")
        files.first_index = checkpoint.first_index
        files.checkpoint.CopyFrom(checkpoint.last)
        files.state = await asyncio.to_thread(self._folder.store, checkpoint.state)
        files.logs.extend(await self._copy(partition, checkpoint.first_index, checkpoint.last, known))

    async def _save_tail(self, partition: Partition) -> None:
        files = self._contents.partitions[partition.group_id]
        end = await self._remote.checkpoint(partition, [files.checkpoint.term])
        if end.term_ends[files.checkpoint.term] < files.checkpoint.index:
            raise _LogChanged
        files.last_index = end.last.index
        files.timers = await asyncio.to_thread(self._folder.store, end.state.timers)
        files.logs.extend(await self._copy(partition, files.checkpoint.index + 1, end.last, []))
        await self._remote.checkpoint(partition, release=True)

    async def _checkpoint(self, partition: Partition) -> tuple[bp.CheckpointResponse, list[LogFile]]:
        """Also returns the files that match the leader's log."""
        files = await asyncio.to_thread(self._folder.log_files, _subfolder(partition))
        checkpoint = await self._remote.checkpoint(partition, {one.term for one in files})
        return checkpoint, [one for one in files if one.last <= checkpoint.term_ends[one.term]]

    async def _copy(self, partition: Partition, index: int, end: bp.LogPosition, known: list[LogFile]) -> list[str]:
        """Return files that cover the log from `index` to `end`. Downloads what the known ones lack."""
        names = []
        for ahead in (*known, None):
            missing_to = end.index if ahead is None else ahead.first - 1
            while index <= missing_to:
                file = await self._download(partition, index, missing_to, end)
                names.append(file.name)
                index = file.last + 1
            if ahead is not None and ahead.last >= index:
                names.append(ahead.name)
                index = ahead.last + 1
        return names

    async def _download(self, partition: Partition, first: int, last: int, end: bp.LogPosition) -> LogFile:
        request = bp.ExportLogRequest(group_id=partition.group_id, first_index=first, last_index=last, checkpoint=end)
        parts: list[bytes] = []  # encoded LogEntries can be concatenated
        while request.first_index <= last and sum(map(len, parts)) < FILE_BYTES:
            try:
                read = await self._remote.export_log(partition, request)
            except OffsetOutOfRange:
                raise _LogChanged from None
            parts.append(read.entries)
            request.first_index = read.last.index + 1
            self.copied_bytes += len(parts[-1])
            self._on_progress(self._stage, self.copied_bytes)
        return await asyncio.to_thread(
            self._folder.store_log, _subfolder(partition), first, read.last.index, read.last.term, b"".join(parts)
        )

    def _compare_with(self, previous: Backup) -> None:
        now = {topic.name: topic.partitions[0].group_id for topic in self._contents.cluster.topics}
        for topic in previous.contents.cluster.topics:
            if now.get(topic.name) != topic.partitions[0].group_id:
                what = "deleted and created again" if topic.name in now else "deleted"
                self.notes.append(
                    f"topic {topic.name!r} was {what}; backup {previous.number} is the last with its data"
                )


def _subfolder(partition: Partition) -> str:
    """A restored topic has its old id, but another log and creation time."""
    return f"{partition.topic.topic_id.hex()}-{partition.topic.created_at_ms}-{partition.number}"
