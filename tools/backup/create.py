"""Copies a running cluster into a folder.

Partitions cannot be stopped together, so consistency comes from the order of reading. Each step covers all partitions
before the next one begins:

1. What was consumed: group offsets, then each partition's checkpoint with its acks.
2. The cutoff: the latest append time of any partition. Append times never fall, so whatever the clocks say, nothing
   that was written before a saved commit or ack is later than the cutoff.
3. The transactions to keep: those with a marker up to the cutoff. Choosing by time keeps a chain of them in order.
4. The records up to each log's end, which include all records of those transactions.
5. The end of the schema registry's log once more, so that it has the schemas of all those records.
"""

import asyncio
from array import array
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from quorumlog.aio.archived import left_out_of_copy
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing.groups import Groups
from quorumlog.aio.transactions import Transactions
from quorumlog.common.findings.archives import ARCHIVE_ID, is_archive_group
from quorumlog.common.mirrors.holds import is_mirror_group
from quorumlog.errors import OffsetOutOfRange, UnknownTopic
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto.internal_pb2 import ClusterSnapshot, PartitionSnapshot
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.tools.backup.folder import Backup, Folder, LogFile
from quorumlog.tools.backup.order import checkpoint_order
from quorumlog.tools.backup.protection import Protection, protection_of
from quorumlog.tools.backup.remote import OnProgress, Partition, Remote, for_each, partitions_of
from quorumlog.tools.backup.replay import marker_of
from quorumlog.tools.backup.rotation import Rotation
from quorumlog.tools.backup.selection import remove_topics, selected_from
from quorumlog.tools.backup.store import BackupError
from quorumlog.tools.backup.upkeep import verify_old_files
from quorumlog.util.clock import wall_ms

FILE_BYTES = 8 << 20
ATTEMPTS = 10
ROUNDS = 5
POLL_SECONDS = 0.05


class _LogChanged(Exception):
    """Entries that a checkpoint needs are gone: another leader has dropped them, or the partition was recovered."""


@dataclass(slots=True)
class _Tail:
    """What is saved of a partition after its checkpoint."""

    term: int = 0
    """The term of the last saved entry."""
    logs: list[str] = field(default_factory=list)
    cancelled: Sequence[int] = ()
    """The timers that were cancelled when the cutoff was read."""


class BackupRun:
    """One run of `backup create`."""

    def __init__(self, remote: Remote, folder: Folder, on_progress: OnProgress) -> None:
        self.copied_bytes = 0
        self.notes: list[str] = []
        self.in_use: set[int] = set()
        """The numbers of the backups that unfinished restores need."""
        self.rotation: Rotation | None = None
        """To be saved after pruning, which reads files too. None if the run verifies nothing."""
        self._remote = remote
        self._folder = folder
        self._on_progress = on_progress
        self._stage = ""
        self._contents = bp.Contents()
        self._deleted: dict[bytes, str] = {}
        """Topic names by id."""
        self._unfinished: dict[bytes, str] = {}
        self._damage: set[str] = set()
        self._cutoff_ms = 0
        self._tails: dict[int, _Tail] = {}

    async def run(self, *, verify_all: bool = False) -> Backup:
        """Add a backup to the folder. Raises QuorumlogError or OSError.

        If the folder verifies, a share of its old files is read first, or with `verify_all`, every one.
        """
        previous = self._folder.load() if self._folder.numbers() else None
        cluster = await self._export_cluster()
        if previous is not None and previous.contents.cluster.cluster_id != cluster.cluster_id:
            raise BackupError(f"{self._folder.location} holds backups of another cluster", hint="name a new folder")
        if self._folder.verifies:
            self.rotation = await verify_old_files(self._folder, self._on_progress, everything=verify_all)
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
        self.notes += [f"warning: {problem}, so its records were copied again" for problem in sorted(self._damage)]
        self.notes += await left_out_of_copy(self._remote.cluster, self._archived_topics(), "this backup")
        return self._folder.commit(self._contents)

    def _archived_topics(self) -> list[str]:
        archivers = [one for one in self._contents.groups if is_archive_group(one.group)]
        reported = {commit.partition.topic for archiver in archivers for commit in archiver.offsets}
        return [one.name for one in self._contents.cluster.topics if one.name in reported or ARCHIVE_ID in one.configs]

    async def _export_cluster(self) -> ClusterSnapshot:
        cluster = await self._remote.export_cluster()
        # Restoring one topic must not stop the backups of all others.
        self._unfinished = {topic.topic_id: topic.name for topic in cluster.topics if selected_from(topic)}
        self.in_use = set(filter(None, map(selected_from, cluster.topics)))
        remove_topics(cluster, self._unfinished)
        if name := next((topic.name for topic in cluster.topics if topic.restoring), None):
            raise BackupError(f"topic {name!r} is being restored", hint="finish the restore, or delete its topics")
        return cluster

    async def _attempt(self) -> None:
        self._contents, self._deleted = bp.Contents(created_at_ms=wall_ms()), {}
        self._tails, self.notes = {}, []
        protection = await protection_of(self._remote.cluster, self._remote.timeout)
        self._contents.needed_login = protection >= Protection.LOGIN
        await self._await_commits()
        groups = await Groups(self._remote.cluster).list(timeout=self._remote.timeout)
        await for_each([one.group for one in groups if not is_mirror_group(one.group)], self._save_offsets)
        await self._await_commits()
        partitions = await self._partitions()
        for topics in checkpoint_order(self._contents.cluster, self.notes):
            await self._each("saving state", [one for one in partitions if one.topic.name in topics], self._save_state)
        await self._await_commits()
        # Deleting a topic settles its messages as acks do, so the work that came before it must be saved too.
        for _ in range(ROUNDS):
            partitions = await self._partitions()
            await self._each("catching up", partitions, self._read_cutoff)
            await self._each("choosing transactions", await self._partitions(), self._choose_transactions)
            await self._each("catching up", await self._partitions(), self._save_tail)
            if not any(one.topic.topic_id in self._deleted for one in partitions):
                break
        else:
            self.notes.append("topics kept being deleted: the results of their last messages may be missing")
        await self._save_schemas()
        self._leave_out_deleted()
        await self._each("finishing", partitions_of(self._contents.cluster.topics), self._release)

    async def _partitions(self) -> list[Partition]:
        """Save the metadata again: work may have gone to a partition that is newer than the checkpoints."""
        saved, cluster = self._contents.cluster, await self._export_cluster()
        present = {topic.topic_id for topic in cluster.topics}
        self._deleted |= {topic.topic_id: topic.name for topic in saved.topics if topic.topic_id not in present}
        saved.CopyFrom(cluster)
        return partitions_of(cluster.topics)

    async def _save_schemas(self) -> None:
        """A schema is registered before its first record is written, so its log must be the last to end."""
        registry = [topic for topic in (await self._export_cluster()).topics if topic.name == SCHEMAS_TOPIC]
        saved_ids = {topic.topic_id for topic in self._contents.cluster.topics}
        if any(topic.topic_id not in saved_ids for topic in registry):  # its first schema has come just now
            raise _LogChanged
        await self._each("catching up", partitions_of(registry), self._save_tail)

    def _leave_out_deleted(self) -> None:
        cluster, files = self._contents.cluster, self._contents.partitions
        self.notes += [
            f"topic {one!r} was deleted during the backup, and is left out" for one in self._deleted.values()
        ]
        self.notes += [f"topic {one!r} is being restored, and is left out" for one in self._unfinished.values()]
        remove_topics(cluster, self._deleted)
        for group_id in set(files) - {one.group_id for one in partitions_of(cluster.topics)}:
            del files[group_id]

    async def _each(
        self, stage: str, partitions: Sequence[Partition], work: Callable[[Partition], Awaitable[None]]
    ) -> None:
        async def one(position: int) -> None:
            self._stage = f"{stage}: partition {position + 1} of {len(partitions)}"
            self._on_progress(self._stage, self.copied_bytes)
            try:
                await work(partitions[position])
            except UnknownTopic:
                topic = partitions[position].topic
                self._deleted[topic.topic_id] = topic.name

        await for_each(range(len(partitions)), one)

    async def _await_commits(self) -> None:
        """Wait until the transactions that are committing now have all their markers."""
        deadline = Deadline(self._remote.timeout)

        async def committing() -> set[str]:
            found = await Transactions(self._remote.cluster).list(timeout=self._remote.timeout)
            return {one.transactional_id for one in found if one.state == "committing"}

        waiting = await committing()
        while waiting:
            await _pause_for(min(waiting), deadline)
            waiting &= await committing()

    async def _save_offsets(self, group: str) -> None:
        if (found := await self._remote.describe_group(group)) is not None:
            self._contents.groups.add(group=group, offsets=[*found.offsets, *found.starts], is_kept=found.is_kept)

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
        files.first_index, files.last_index = checkpoint.first_index, checkpoint.last.index
        files.checkpoint.CopyFrom(checkpoint.last)
        files.state = await asyncio.to_thread(self._folder.store, checkpoint.state)
        files.logs.extend(await self._copy(partition, checkpoint.first_index, checkpoint.last, known))
        self._tails[partition.group_id] = _Tail(checkpoint.last.term)

    async def _read_cutoff(self, partition: Partition) -> None:
        state = (await self._end_of(partition)).state
        self._tails[partition.group_id].cancelled = array("Q", state.timers.cancelled)
        self._cutoff_ms = max(self._cutoff_ms, state.last_append_time_ms)

    async def _choose_transactions(self, partition: Partition) -> None:
        """Reads the markers themselves: a partition's state has only its most recent producers."""
        end, serials = await self._end_of(partition), self._contents.ended_serials
        if not end.state.HasField("transactions"):
            return
        await self._extend(partition, end.last)
        for name in self._tails[partition.group_id].logs:
            for entry in (await asyncio.to_thread(self._folder.parse, name, bp.LogEntries)).entries:
                if entry.batch.append_time_ms <= self._cutoff_ms and (marker := marker_of(entry)) is not None:
                    serials[marker.producer_id] = max(serials[marker.producer_id], marker.serial)

    async def _save_tail(self, partition: Partition) -> None:
        files, deadline = self._contents.partitions[partition.group_id], Deadline(self._remote.timeout)
        while name := self._lacks_marker((end := await self._end_of(partition)).state):
            await _pause_for(name, deadline)
        await self._extend(partition, end.last)
        timers = end.state.timers
        files.timers = await asyncio.to_thread(self._folder.store, timers)
        files.cancelled_late[:] = sorted(set(timers.cancelled).difference(self._tails[partition.group_id].cancelled))

    def _lacks_marker(self, state: PartitionSnapshot) -> str:
        """The id of a chosen transaction that is still open in this partition, if any."""
        serials = self._contents.ended_serials
        chosen = (one for one in state.transactions.producers if one.serial <= serials.get(one.producer_id, -1))
        return max((one.transactional_id for one in chosen), default="")

    async def _end_of(self, partition: Partition) -> bp.CheckpointResponse:
        """The current state of a log that continues the saved one."""
        files, tail = self._contents.partitions[partition.group_id], self._tails.setdefault(partition.group_id, _Tail())
        end = await self._remote.checkpoint(partition, [tail.term])
        if end.term_ends[tail.term] < files.last_index:
            raise _LogChanged
        if not files.state:  # newer than the checkpoints: it was empty then, and none of its acks is saved
            if end.state.HasField("restored"):
                raise _LogChanged
            files.first_index, files.state = 1, await asyncio.to_thread(self._folder.store, PartitionSnapshot())
            await self._extend(partition, end.last)
        return end

    async def _extend(self, partition: Partition, end: bp.LogPosition) -> None:
        files, tail = self._contents.partitions[partition.group_id], self._tails[partition.group_id]
        names = await self._copy(partition, files.last_index + 1, end, [])
        files.logs.extend(names)
        tail.logs += names
        files.last_index, tail.term = end.index, end.term

    async def _release(self, partition: Partition) -> None:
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
            if ahead is None:
                missing_to = end.index
            elif ahead.last >= index and self._folder.is_damaged(ahead.name):
                self._damage.add(self._folder.problem_of(ahead.name))
                missing_to = ahead.last  # the same range gives the same name, which repairs earlier backups too
            else:
                missing_to = ahead.first - 1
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


async def _pause_for(transactional_id: str, deadline: Deadline) -> None:
    if deadline.passed:
        raise BackupError(f"transaction {transactional_id!r} cannot finish", hint="run quorumlog doctor")
    await asyncio.sleep(POLL_SECONDS)


def _subfolder(partition: Partition) -> str:
    """A restored topic has its old id, but another log and creation time."""
    return f"{partition.topic.topic_id.hex()}-{partition.topic.created_at_ms}-{partition.number}"
