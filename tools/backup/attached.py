"""Restores a queue onto a topic that the cluster already has from a mirror."""

from collections.abc import Iterator

from quorumlog.common.mqtt_shares import is_share_queue
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterSnapshot, PartitionSnapshot, QueueUpdate, TopicState
from quorumlog.tools.backup.folder import Backup, Folder
from quorumlog.tools.backup.remote import Remote, partitions_of
from quorumlog.tools.backup.store import BackupError


async def plan_attached(
    remote: Remote, folder: Folder, backup: Backup, target: ClusterSnapshot, notes: list[str]
) -> list[pb.CreateQueueRequest]:
    """The saved queues that read mirrored topics, each after its dead-letter queue. Raises BackupError.

    Those of temporary groups and of MQTT's shared subscriptions are left out.
    """
    saved = {one.name: one for one in backup.contents.cluster.topics}
    live = {one.name: one for one in target.topics if not one.restoring}
    existing, planned = {one.name: one for one in target.queues}, {}
    for queue in backup.contents.cluster.queues:
        if queue.owns_topic or queue.temporary or is_share_queue(queue) or (topic := live.get(queue.topic)) is None:
            continue
        request = planned[queue.name] = _request_for(queue)
        if queue.implicit_dead_letters:
            request.policy.dead_letters = ""  # it finds its letters again at first use
        if topic.mirror.source_topic_id == queue.topic_id:
            ends = [await remote.mirrored_end(partition) for partition in partitions_of([topic])]
            # The backup may be newer than the copy, whose later offsets then belong to other records.
            request.start_offsets.extend(
                map(min, _start_offsets(folder, backup, queue, saved[queue.topic]), ends, strict=False)
            )
            if jobs := sum(ends) - sum(request.start_offsets):
                notes.append(
                    f"warning: queue {queue.name!r} may repeat finished jobs: it delivers all from the oldest that "
                    f"was unfinished in the backup ({jobs} at most)"
                )
        else:
            notes.append(f"topic {topic.name!r} is no mirror of the saved one, so queue {queue.name!r} gets all of it")
        known = existing.get(queue.name)  # perhaps from an interrupted run
        if known is not None and (known.topic, known.start_offsets) != (request.topic, request.start_offsets):
            message = f"the cluster already has queue {queue.name!r}; nothing was changed"
            raise BackupError(message, hint="delete it first")
    ordered: list[pb.CreateQueueRequest] = []

    def add(name: str) -> None:
        if (request := planned.pop(name, None)) is not None:
            add(request.policy.dead_letters)
            ordered.append(request)

    for name in list(planned):
        add(name)
    return ordered


def _request_for(queue: pb.Queue) -> pb.CreateQueueRequest:
    return pb.CreateQueueRequest(
        name=queue.name,
        topic=queue.topic,
        policy=queue.policy,
        maker=queue.maker,
        maker_only_creates=queue.maker_only_creates,
        creator=queue.creator,
        by_administrator=queue.by_administrator,
        group=queue.group,
        group_type=queue.group_type,
    )


def _start_offsets(folder: Folder, backup: Backup, queue: pb.Queue, saved: TopicState) -> Iterator[int]:
    for old in saved.partitions:
        states = folder.parse(backup.contents.partitions[old.group_id].state, PartitionSnapshot).queues.queues
        yield next((_first_unfinished(one) for one in states if one.queue_id == queue.queue_id), 0)


def _first_unfinished(state: QueueUpdate) -> int:
    return min((state.scanned, *state.open_offsets, *(one.cursor for one in state.backlogs if one.count)))
