"""Lets a restore replace the MQTT topics that a new cluster has already created.

The first device that connects creates `mqtt` and `mqtt.retained`, often before the operator restores a backup. These
topics are then *in the way*. They are *sealed*, which makes them refuse further writes. Their records, if any, are
copied to other topics (`--keep-mqtt-as`). Then each is replaced in one step, so that no device can create it again.
"""

from collections.abc import Callable, Container
from contextlib import AbstractAsyncContextManager
from copy import copy
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from quorumlog.aio.client import Client
from quorumlog.common.mqtt_shares import is_share_queue
from quorumlog.core.producer.headers import ExactHeaders
from quorumlog.errors import QuorumlogError, UnknownTopic
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto.internal_pb2 import ClusterSnapshot, TopicState
from quorumlog.proto.names import MQTT_MESSAGES, MQTT_RETAINED, serves_mqtt
from quorumlog.records import Record
from quorumlog.tools.backup.remote import Partition, Remote, partitions_of
from quorumlog.tools.backup.store import BackupError

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_KEPT_CONFIGS: Final = {"retention.ms": "-1"}
"""The configs of a copy, which keeps its records for ever."""
_FREE_NAME_HINT: Final = "give --keep-mqtt-as a free name"


class Keeping(NamedTuple):
    """Where to keep the records of the topics in the way."""

    name: str
    """The topic for the records of `mqtt`. Those of `mqtt.retained` go to this name with the suffix `.retained`."""
    connect: Callable[[], AbstractAsyncContextManager[Client]]
    """Opens a client of the cluster, to copy the records with."""

    def name_for(self, topic: str) -> str:
        """The name of the copy of `mqtt` or `mqtt.retained`."""
        return self.name + topic.removeprefix(MQTT_MESSAGES)


def topics_in_the_way(saved: ClusterSnapshot, target: ClusterSnapshot, originals: Container[bytes]) -> list[TopicState]:
    """The cluster's MQTT topics that the restore may replace, `mqtt` first. Raises BackupError if one has a queue.

    `saved` is the backup's metadata, and `target` the cluster's. `originals` are the ids of the topics that were backed
    up. Such a topic was never lost, so it is not replaced; nor is a mirror, or a topic that is being restored.
    """
    # `serves_mqtt` tells the cluster's own MQTT topics from a user's topics of the same names.
    wanted = {topic.name for topic in saved.topics if serves_mqtt(topic.name, topic.configs)}
    replaceable = {
        topic.name: topic
        for topic in target.topics
        if serves_mqtt(topic.name, topic.configs)
        and topic.name in wanted
        and not (topic.topic_id in originals or topic.restoring or topic.HasField("mirror"))
    }
    for queue in target.queues:
        if queue.topic in replaceable and not is_share_queue(queue):
            message = f"topic {queue.topic!r} of this cluster cannot be replaced while queue {queue.name!r} reads it"
            raise BackupError(message, hint="stop that queue's workers and delete it; its messages stay in the topic")
    return sorted(replaceable.values(), key=lambda topic: topic.name != MQTT_MESSAGES)


def has_original_retained(target: ClusterSnapshot, originals: Container[bytes]) -> bool:
    """Whether the cluster still has the very `mqtt.retained` that was backed up, and so newer data than the backup."""
    return any(topic.name == MQTT_RETAINED and topic.topic_id in originals for topic in target.topics)


def check_names(saved: ClusterSnapshot, keeping: Keeping) -> None:
    """Raise BackupError if the backup has a topic with the name that a copy would get."""
    kept_names = {keeping.name_for(name) for name in (MQTT_MESSAGES, MQTT_RETAINED)}
    for topic in saved.topics:
        if topic.name in kept_names:
            raise BackupError(f"the backup has a topic {topic.name!r} too; nothing was changed", hint=_FREE_NAME_HINT)


def without(target: ClusterSnapshot, topics: list[TopicState]) -> ClusterSnapshot:
    """The cluster's metadata as it will be once these topics are gone."""
    names = {topic.name for topic in topics}
    rest = copy(target)
    del rest.topics[:]
    del rest.queues[:]
    rest.topics.extend(topic for topic in target.topics if topic.name not in names)
    rest.queues.extend(queue for queue in target.queues if queue.topic not in names)
    return rest


async def check_clearing(remote: Remote, topics: list[TopicState], keeping: Keeping | None) -> None:
    """Raise QuorumlogError if `clear` would fail now. Changes nothing."""
    seal = bp.SealLog(only_if_empty=keeping is None, validate_only=True)
    for partition in partitions_of(topics):
        has_records = await _seal(remote, partition, seal)
        if has_records and keeping is not None:
            async with keeping.connect() as client:
                # The count does not matter here: the call raises if another topic has the copy's name.
                await _count_kept(client, partition.topic.name, keeping.name_for(partition.topic.name))


async def clear(remote: Remote, topics: list[TopicState], keeping: Keeping | None, notes: list[str]) -> None:
    """Seal the topics, and keep their records. Without `keeping` they must be empty. Safe to repeat.

    It adds a message for the operator to `notes` for each copy.
    """
    seal = bp.SealLog(only_if_empty=keeping is None)
    with_records = []
    for partition in partitions_of(topics):
        has_records = await _seal(remote, partition, seal)
        if has_records:
            with_records.append(partition.topic)
    if keeping is None or not with_records:
        return
    async with keeping.connect() as client:
        for topic in with_records:
            kept_name = keeping.name_for(topic.name)
            count = await _keep(client, topic, kept_name)
            notes.append(f"topic {kept_name!r} has the earlier records of {topic.name!r} ({count}); delete it later")


async def _seal(remote: Remote, partition: Partition, seal: bp.SealLog) -> bool:
    """Seal a partition, or with `validate_only` check that it could be sealed. Returns whether it has records."""
    try:
        response = await remote.import_log(partition, bp.ImportLogRequest(group_id=partition.group_id, seal=seal))
    except QuorumlogError as error:
        # TOPIC_EXISTS is the refusal of `only_if_empty`: the partition has records.
        if error.code != "TOPIC_EXISTS":
            raise
        hint = "add --keep-mqtt-as NAME, which moves them to the topic NAME and ends the sessions of MQTT clients"
        raise BackupError(f"{error.message}; nothing was restored", hint=hint) from None
    return response.has_records


async def _count_kept(client: Client, name: str, kept_name: str) -> int:
    """Return how many records of the topic `name` are already in its copy, `kept_name`.

    Raises BackupError if `kept_name` exists and is no such copy: it has other records, or a limited retention.
    """
    try:
        configs = (await client.topics.describe(kept_name)).configs
    except UnknownTopic:
        return 0
    if configs.get("retention.ms") != _KEPT_CONFIGS["retention.ms"]:
        raise BackupError(
            f"topic {kept_name!r} exists, and its retention would delete the records", hint=_FREE_NAME_HINT
        )
    count = 0
    async with client.consumer(name, stop="latest") as source, client.consumer(kept_name, stop="latest") as kept:
        source_records = aiter(source)
        async for record in kept:
            original = await anext(source_records, None)
            if original is None or _content(original) != _content(record):
                raise BackupError(f"topic {kept_name!r} has other records", hint=_FREE_NAME_HINT)
            count += 1
    return count


async def _keep(client: Client, topic: TopicState, kept_name: str) -> int:
    """Copy a topic's records, continuing after those that an interrupted run has copied. Returns the total."""
    copied = await _count_kept(client, topic.name, kept_name)
    size_limit = {name: value for name, value in topic.configs.items() if name == "max.message.bytes"}
    await client.topics.create(kept_name, partitions=1, configs=_KEPT_CONFIGS | size_limit, if_not_exists=True)
    count = 0
    async with client.consumer(topic.name, stop="latest") as source, client.producer() as producer:
        async for record in source:
            count += 1
            if count > copied:
                timestamp = _EPOCH + timedelta(milliseconds=round(record.timestamp * 1000))
                await producer.send(
                    kept_name,
                    record.value,
                    key=record.key,
                    headers=ExactHeaders(record.headers),
                    partition=0,
                    timestamp=timestamp,
                )
    # The original is about to be deleted, so read the copy back and compare.
    if await _count_kept(client, topic.name, kept_name) != count:
        raise BackupError(f"topic {kept_name!r} lacks records of {topic.name!r}", hint="run the command again")
    return count


def _content(record: Record[bytes, bytes]) -> object:
    return record.key, record.value, record.headers
