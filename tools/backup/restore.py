"""Verifies a backup, and restores it. Every step is safe to repeat, and the last one opens the topics to clients."""

import asyncio
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import islice

from quorumlog.aio.managing.quotas import alter_quotas
from quorumlog.aio.rpc.channels import Connection
from quorumlog.core.versions import GROUP_STARTS_LEVEL
from quorumlog.errors import QuorumlogError, from_wire
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import PartitionSnapshot, ReserveIds, TimersSnapshot, TopicState
from quorumlog.proto.names import MQTT_MESSAGES, serves_mqtt
from quorumlog.tools.backup import aging, mqtt, plan
from quorumlog.tools.backup.attached import plan_attached
from quorumlog.tools.backup.folder import DAMAGED_HINT, Backup, Folder, size_of
from quorumlog.tools.backup.owners import Owners
from quorumlog.tools.backup.protection import Protection, check_protected
from quorumlog.tools.backup.remote import OnProgress, Partition, Remote, for_each, partitions_of
from quorumlog.tools.backup.replay import Replay
from quorumlog.tools.backup.schemas import SchemaRestore
from quorumlog.tools.backup.selection import ALL_QUEUES, Selection, narrow
from quorumlog.tools.backup.store import BackupError

REQUEST_BYTES = 1 << 20
REQUEST_ITEMS = 500
PROBLEMS_SHOWN = 20


def verify(folder: Folder, backup: Backup, on_progress: OnProgress) -> None:
    """Read every file of a backup. Raises BackupError, with a note for each damaged one."""
    problems, done, total = [], 0, sum(map(size_of, backup.files))
    for name, problem in folder.check(backup.files):
        if problem:
            problems.append(problem)
        done += size_of(name)
        on_progress(f"verifying: {done / total:.0%}", done)
    if problems:
        more = f" (and {len(problems) - 1} more)" if problems[1:] else ""
        failure = BackupError(f"backup {backup.number} is damaged: {problems[0]}{more}", hint=DAMAGED_HINT)
        for problem in problems[1:PROBLEMS_SHOWN]:
            failure.add_note(problem)
        raise failure


class RestoreRun:
    """One run of `backup restore`."""

    def __init__(
        self, remote: Remote, folder: Folder, backup: Backup, on_progress: OnProgress, *, skip_schemas: bool = False
    ) -> None:
        self.notes: list[str] = []
        self._remote = remote
        self._folder = folder
        self.backup = backup
        """What is restored; `select` narrows it."""
        self._all_contents = backup.contents
        self.attached: list[pb.CreateQueueRequest] = []
        """Queues that are restored beside `backup`, onto live topics."""
        self._schemas = SchemaRestore(remote, folder, backup, skip=skip_schemas)
        self._restore_id = backup.backup_id
        self._whole = True
        self._original_ids = {topic.topic_id for topic in backup.contents.cluster.topics}
        """Of all topics that were backed up. `select` gives the restored ones new ids."""
        self._has_original_retained = False
        """See `mqtt.has_original_retained`."""
        self._topics: dict[bytes, TopicState] = {}
        self._on_progress = on_progress
        self._queue_ids: dict[int, int] = {}
        self._done_bytes = self._total_bytes = 0

    async def check_protection(self, *, whole: bool) -> None:
        """Refuse a cluster that would be more open than the one that was backed up. Call it before `select`."""
        contents = self.backup.contents
        if not contents.cluster.security.put.enabled:
            source = Protection.LOGIN if contents.needed_login else Protection.NONE
        elif whole:
            return  # the restore turns permissions on, in the step that opens the topics
        else:
            source = Protection.PERMISSIONS
        await check_protected(self._remote.cluster, self._remote.timeout, source, "the cluster that was backed up")

    async def select(self, selection: Selection) -> None:
        """Restore only a part, and leave the cluster's users, ACLs, quotas and limits alone."""
        self._restore_id, self._whole = selection.restore_id(self.backup), False
        target = await self._remote.export_cluster()
        if selection == ALL_QUEUES:
            self.attached = await plan_attached(self._remote, self._folder, self.backup, target, self.notes)
        self.backup = narrow(self.backup, selection, target, self.notes)

    async def run(self, replicas: int | None, configs: Mapping[str, str], keeping: mqtt.Keeping | None = None) -> None:
        """Changes nothing until the backup and the cluster have passed all checks. Raises QuorumlogError or OSError."""
        saved, target = self.backup.contents.cluster, await self._remote.export_cluster()
        self._schemas.plan(self.backup, target)
        self._topics = {topic.topic_id: topic for topic in saved.topics}
        self._total_bytes = sum(map(size_of, self.backup.files))
        self._has_original_retained = not self._whole and mqtt.has_original_retained(target, self._original_ids)
        in_the_way = mqtt.topics_in_the_way(saved, target, self._original_ids)
        plan.check_target(self.backup, mqtt.without(target, in_the_way), self._restore_id)
        if keeping is not None:
            mqtt.check_names(saved, keeping)
        await mqtt.check_clearing(self._remote, in_the_way, keeping)
        topics = plan.topics(saved, target, replicas, configs, self.notes)
        amqp = plan.topology(saved, (queue.name for queue in self.attached))
        if "retention.ms" not in configs:
            self.notes += aging.check_retention(topics)
        self.notes += aging.time_to_live_notes(topics)
        if not self._whole:
            await for_each(self.backup.contents.groups, self._check_group)
            for queue in (queue for topic in topics for queue in topic.queues):
                queue.queue_id = 0  # the original's workers must not settle its messages
        await self._create_topics(topics, in_the_way, validate_only=True)
        await self._check_settings(plan.settings(saved, target, []))
        verify(self._folder, self.backup, self._on_progress)
        await self._schemas.add(self.backup, self.notes)

        ids = ReserveIds(next_producer_id=saved.next_producer_id, catalogue_version=saved.catalogue_version)
        await self._import(bp.ImportClusterRequest(reserve_ids=ids))
        try:
            if self._whole:
                await alter_quotas(self._remote.cluster, plan.raised_limits(saved, target), self._remote.timeout)
            await self._create_mqtt_topics([one for one in topics if _serves_mqtt(one)], keeping)
            await self._create_topics([one for one in topics if not _serves_mqtt(one)], [], validate_only=False)
            # Queues take their names at once. Bindings come last, because a closed queue holds up publishers.
            routes = pb.AmqpTopology(exchanges=amqp.exchanges, bindings=amqp.bindings)
            del amqp.exchanges[:], amqp.bindings[:]
            await self._restore_amqp(amqp)
            target = await self._remote.export_cluster()
            new_ids = {queue.name: queue.queue_id for queue in target.queues}
            self._queue_ids = {queue.queue_id: new_ids.get(queue.name, 0) for queue in saved.queues}
            created = (topic for topic in target.topics if topic.topic_id in self._topics)
            owners = Owners(self._all_contents, target, whole=self._whole)
            await for_each(partitions_of(created), partial(self._restore_partition, owners))
            await for_each(self.backup.contents.groups, partial(self._restore_offsets, target.feature_level))
            for attached in self.attached:
                await self._import(bp.ImportClusterRequest(attach=attached))
            await self._restore_amqp(routes)
            await self._import(bp.ImportClusterRequest(finish=plan.settings(saved, target, self.notes)))
        except Exception as error:
            error.add_note("the restore is unfinished: run the same command again to continue")
            raise

    async def _import(self, request: bp.ImportClusterRequest) -> None:
        request.backup_id = self._restore_id
        await self._remote.import_cluster(request)

    async def _check_group(self, saved: pb.CommitOffsetsRequest) -> None:
        if (group := await self._remote.describe_group(saved.group)) is not None and group.members:
            message = f"group {saved.group!r} has members, so its offsets cannot be restored; nothing was changed"
            raise BackupError(message, hint="stop its consumers, or add --skip-offsets")

    async def _check_settings(self, settings: bp.ImportSettings) -> None:
        try:
            await self._import(bp.ImportClusterRequest(check=settings))
        except QuorumlogError as error:
            error.add_note("nothing was changed")
            raise

    async def _create_topics(
        self, topics: list[bp.ImportTopic], replaced: list[TopicState], *, validate_only: bool
    ) -> None:
        replaced_ids = {topic.name: topic.topic_id for topic in replaced}
        for topic in topics:
            topic.create.validate_only = validate_only
            topic.replaces = replaced_ids.get(topic.create.name, b"")
            try:
                await self._import(bp.ImportClusterRequest(topic=topic))
            except QuorumlogError as error:
                is_new_device = error.code == "TOPIC_EXISTS" and _serves_mqtt(topic)
                if not (validate_only and is_new_device):  # `_create_mqtt_topics` looks again
                    raise

    async def _create_mqtt_topics(self, topics: list[bp.ImportTopic], keeping: mqtt.Keeping | None) -> None:
        """A cluster's first device creates these topics at any moment, also between two of these steps."""
        for attempts_left in reversed(range(len(topics) + 1)) if topics else ():
            target = await self._remote.export_cluster()
            in_the_way = mqtt.topics_in_the_way(self.backup.contents.cluster, target, self._original_ids)
            await mqtt.clear(self._remote, in_the_way, keeping, self.notes)
            try:
                await self._create_topics(topics, in_the_way, validate_only=False)
            except QuorumlogError as error:
                if error.code != "TOPIC_EXISTS" or not attempts_left:
                    raise
            else:
                return

    async def _restore_partition(self, owners: Owners, partition: Partition) -> None:
        old = self._topics[partition.topic.topic_id].partitions
        if partition.number >= len(old):  # added during the restore
            return
        if not (group_id := old[partition.number].group_id):  # a new dead-letter queue
            return
        files = self.backup.contents.partitions[group_id]
        retained_is_newer = self._has_original_retained and partition.topic.name == MQTT_MESSAGES
        replayed = await asyncio.to_thread(self._replay, files, retained_is_newer=retained_is_newer)
        entries = (owners.fitted(entry).SerializeToString() for entry in replayed)
        waiting: deque[bytes] = deque()
        imported = 0
        while True:
            request = bp.ImportLogRequest(backup_id=self._restore_id, group_id=partition.group_id)
            request.imported = imported
            request.retained_is_newer = retained_is_newer
            request.entries.extend(await asyncio.to_thread(_next_request, waiting, entries))
            progress = await self._remote.import_log(partition, request)
            self._on_progress(f"restoring: {self._done_bytes / self._total_bytes:.0%}", self._done_bytes)
            if progress.finished:
                return
            if not waiting:
                message = f"topic {partition.topic.name!r} has entries that are not from this backup"
                raise BackupError(message, hint="delete the topic")
            while imported < progress.imported and waiting:
                waiting.popleft()
                imported += 1
            if imported < progress.imported:  # by an earlier run
                await asyncio.to_thread(deque, islice(entries, progress.imported - imported), 0)
                imported = progress.imported

    def _replay(self, files: bp.PartitionFiles, *, retained_is_newer: bool) -> Iterator[bp.LogEntry]:
        state = self._folder.parse(files.state, PartitionSnapshot)
        if retained_is_newer:  # or the log's old retained messages would be copied over it
            state.mqtt.matched = state.next_offset
        for queue in state.queues.queues:
            queue.queue_id = self._queue_ids.get(queue.queue_id, 0)  # the leader removes an unknown one
        timers = self._folder.parse(files.timers, TimersSnapshot)
        replay = Replay(state, files.checkpoint.index, timers, self.backup.contents.ended_serials, files.cancelled_late)
        return replay.entries(self._folder.entries(files, self._count_done))

    def _count_done(self, size_bytes: int) -> None:
        self._done_bytes += size_bytes

    async def _restore_offsets(self, feature_level: int, saved: pb.CommitOffsetsRequest) -> None:
        offsets = [
            pb.OffsetAndEpoch(  # without the old leader epoch
                partition=one.partition,
                offset=one.offset,
                metadata=one.metadata,
                is_start=one.is_start and feature_level >= GROUP_STARTS_LEVEL,
            )
            for one in saved.offsets
            if one.partition.topic_id in self._topics
        ]

        async def commit(connection: Connection, seconds: float) -> None:
            for some in _slices(offsets):
                request = pb.CommitOffsetsRequest(group=saved.group, offsets=some, is_restore=not saved.is_kept)
                for result in (await connection.groups.CommitOffsets(request, timeout=seconds)).results:
                    if result.error.code:
                        raise from_wire(result.error)

        await self._remote.ask_coordinator(saved.group, commit)

    async def _restore_amqp(self, wanted: pb.AmqpTopology) -> None:
        # Without its saved queue, a delayed exchange creates one, and a request can create only one.
        exchanges = _slices(wanted.exchanges) if self._whole else ([one] for one in wanted.exchanges)
        for part in (
            *(pb.AmqpTopology(vhosts=some) for some in _slices(wanted.vhosts)),
            *(pb.AmqpTopology(quorum_vhosts=some) for some in _slices(wanted.quorum_vhosts)),
            *(pb.AmqpTopology(vhost_metadata=[one]) for one in wanted.vhost_metadata),
            *(pb.AmqpTopology(policies=[one]) for one in wanted.policies),  # each is decided on those before it
            *(pb.AmqpTopology(queues=some) for some in _slices(wanted.queues)),  # a delayed exchange needs its queue
            *(pb.AmqpTopology(exchanges=some) for some in exchanges),
            *(pb.AmqpTopology(bindings=some) for some in _slices(wanted.bindings)),
        ):
            await self._import(bp.ImportClusterRequest(amqp=part))


def _serves_mqtt(topic: bp.ImportTopic) -> bool:
    return serves_mqtt(topic.create.name, topic.create.configs)


def _next_request(waiting: deque[bytes], entries: Iterator[bytes]) -> list[bytes]:
    """Top `waiting` up, and return as many of its entries as fit into a request."""
    size_bytes = sum(map(len, waiting))
    while size_bytes <= REQUEST_BYTES and len(waiting) < REQUEST_ITEMS and (entry := next(entries, None)):
        waiting.append(entry)
        size_bytes += len(entry)
    return list(waiting)[:-1] if size_bytes > REQUEST_BYTES and len(waiting) > 1 else list(waiting)


def _slices[T](items: Sequence[T]) -> Iterator[Sequence[T]]:
    return (items[start : start + REQUEST_ITEMS] for start in range(0, len(items), REQUEST_ITEMS))
