"""Narrows a backup to one topic, one queue or all queues, for a cluster that is in use.

Topics get new ids even under their old names. The cluster and its clients may still hold offsets, sequences and leases
of the original, whose log went on after the backup.
"""

import difflib
import re
import secrets
from collections.abc import Container
from copy import copy
from hashlib import sha256
from typing import Literal, NamedTuple

from quorumlog.common.amqp.arguments import DELAYED_PREFIX
from quorumlog.common.amqp.declared import queue_arguments
from quorumlog.common.findings.archives import ARCHIVE_ID, REMOTE_STORAGE
from quorumlog.common.mqtt_shares import is_share_queue
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_table, split_table
from quorumlog.proto.backup_pb2 import Contents
from quorumlog.proto.internal_pb2 import ClusterSnapshot, TopicState
from quorumlog.proto.names import DEAD_SUFFIX, NameInvalid, check_queue_name, stored_name
from quorumlog.tools.backup.folder import Backup
from quorumlog.tools.backup.store import BackupError

_RESTORE_ID = re.compile(rb"part:([0-9]+):[0-9a-f]{32}")
_OFF_IN_A_COPY = ("x-message-ttl", "x-expires", "x-max-length", "x-max-age", "x-overflow", "x-dead-letter-")
"""Prefixes of queue arguments."""


class Selection(NamedTuple):
    """What to restore, and under which name."""

    kind: Literal["topic", "queue", "queues"]
    name: str
    new_name: str
    vhost: str = "/"

    def restore_id(self, backup: Backup) -> bytes:
        """Marks the unfinished topics, so that only the same command continues and opens them."""
        digest = sha256(backup.backup_id + ascii(tuple(self)).encode()).hexdigest()
        return f"part:{backup.number}:{digest[:32]}".encode()


ALL_QUEUES = Selection("queues", "", "")


def selected_from(topic: TopicState) -> int | None:
    """The backup's number, if the topic belongs to an unfinished restore of a selection."""
    match = _RESTORE_ID.fullmatch(topic.restoring)
    return int(match[1]) if match else None


def remove_streams(topology: pb.AmqpTopology, topics: Container[str]) -> None:
    """Remove the AMQP streams that are stored in these topics, with their bindings."""
    for stream in [one for one in topology.queues if one.stream and one.stored_as in topics]:
        destination = stream.vhost, stream.name, False
        for binding in [
            one for one in topology.bindings if (one.vhost, one.destination, one.to_exchange) == destination
        ]:
            topology.bindings.remove(binding)
        topology.queues.remove(stream)


def remove_topics(cluster: ClusterSnapshot, topic_ids: Container[bytes]) -> None:
    """Remove these topics, with their queues and streams."""
    remove_streams(cluster.amqp.put, {topic.name for topic in cluster.topics if topic.topic_id in topic_ids})
    for topic in [topic for topic in cluster.topics if topic.topic_id in topic_ids]:
        cluster.topics.remove(topic)
    for queue in [queue for queue in cluster.queues if queue.topic_id in topic_ids]:
        cluster.queues.remove(queue)


def narrow(backup: Backup, selection: Selection, target: ClusterSnapshot, notes: list[str]) -> Backup:
    """The backup as if it had only the selection and what that needs. Raises BackupError."""
    part = _Part(backup.contents, target, selection.restore_id(backup), notes)
    if selection == ALL_QUEUES:
        part.add_all_queues(target)
        return backup._replace(contents=part.contents)
    topic, queue = _find(backup, selection)
    for one in backup.contents.cluster.amqp.put.queues:
        if one.stored_as == topic and one.name.startswith(DELAYED_PREFIX):
            message = f"{one.name!r} holds the messages of a delayed exchange, which need all its bindings"
            raise BackupError(message, hint="restore the whole backup into another cluster")
    if selection.new_name == selection.name:
        part.add_original(topic)
    else:
        part.add_copy(topic, queue, selection.new_name)
    return backup._replace(contents=part.contents)


def _find(backup: Backup, selection: Selection) -> tuple[str, pb.Queue | None]:
    """The topic's name, and the queue that is selected or owns the topic."""
    saved, name = backup.contents.cluster, selection.name
    if selection.kind == "topic":
        names = [one.name for one in saved.topics]
        if name in names:
            return name, next((one for one in saved.queues if one.topic == name and one.owns_topic), None)
    else:
        names, stored = [one.name for one in saved.queues], stored_name(selection.vhost, name)
        if queue := next((one for one in saved.queues if one.name == stored), None):
            return queue.topic, queue
        if any(one.stream and one.stored_as == stored for one in saved.amqp.put.queues):
            return stored, None
    hint = "check the name, or choose an older backup with --number"
    if declared := next((one for one in saved.amqp.put.queues if one.name == name), None):
        hint = (
            f"use --queue with --vhost {declared.vhost!r}" if declared.stored_as else "transient queues are not saved"
        )
    elif any(one.name == name for one in saved.queues):
        hint = "use --queue, without --vhost"
    elif any(one.name == name for one in saved.topics):
        hint = "use --topic"
    elif near := difflib.get_close_matches(name, names, n=1, cutoff=0.8):
        hint = f"did you mean {near[0]!r}? Otherwise choose an older backup with --number"
    raise BackupError(f"backup {backup.number} has no {selection.kind} {name!r:.260}", hint=hint)


def _isolate(queue: pb.AmqpQueue) -> None:
    """Keep a copy's messages, and keep them from the live exchanges. Clients can still declare it like the original."""
    if not queue.HasField("declared_arguments"):
        queue.declared_arguments, queue.partly_stored = queue.arguments, True
    kept = {name: value for name, value in split_table(queue.arguments).items() if not name.startswith(_OFF_IN_A_COPY)}
    queue.arguments, queue.policy, queue.ignores_policies = encode_table(kept), "", True


class _Part:
    """Builds the narrowed contents. Queues and partitions keep the ids by which the backup's files know them."""

    def __init__(self, whole: Contents, target: ClusterSnapshot, restore_id: bytes, notes: list[str]) -> None:
        saved = whole.cluster
        self.contents = Contents(created_at_ms=whole.created_at_ms, ended_serials=whole.ended_serials)
        self._cluster = self.contents.cluster
        self._cluster.feature_level = saved.feature_level
        self._cluster.next_producer_id = saved.next_producer_id
        self._cluster.catalogue_version = saved.catalogue_version
        self._whole = whole
        self._notes = notes
        self._topics = {one.name: one for one in saved.topics}
        self._queues = {one.name: one for one in saved.queues}
        self._declared = {one.stored_as: one for one in saved.amqp.put.queues}
        self._streams = {name: one for name, one in self._declared.items() if one.stream}
        self._begun = {one.name: one.topic_id for one in target.topics if one.restoring == restore_id}
        self._live_queues = {one.name for one in target.queues if one.topic not in self._begun}
        self._missing_vhosts = set(saved.amqp.put.vhosts).difference(target.amqp.put.vhosts, ["/"])
        self._missing_exchanges = {(one.vhost, one.name): one for one in saved.amqp.put.exchanges}
        for one in target.amqp.put.exchanges:
            self._missing_exchanges.pop((one.vhost, one.name), None)

    def add_original(self, name: str) -> None:
        """Bring back all that is deleted with a topic: its queues, their bindings, and committed offsets."""
        if any(one.name == name for one in self._cluster.topics):
            return
        topic = self._add_topic(self._topics[name], name)
        self._add_offsets(self._topics[name].topic_id, topic.topic_id)
        if (stream := self._streams.get(name)) is not None:
            self._add_bindings(stream)
            self._declare(stream)
        for queue in (one for one in self._queues.values() if one.topic == name):
            self._cluster.queues.append(queue)
            declared = self._declared.get(queue.name)
            self._add_bindings(declared or pb.AmqpQueue(vhost="/", name=queue.name))
            if declared is not None:
                self._declare(declared)
            if (dead := queue.policy.dead_letters) and not self._uses_live(queue) and dead in self._queues:
                self._notes.append(f"the dead-letter queue {dead!r} was missing, and is restored too")
                self.add_original(self._queues[dead].topic)

    def add_all_queues(self, target: ClusterSnapshot) -> None:
        """With the AMQP topology, but without queues that are attached to a live topic: see `attached.py`."""
        live = {one.name for one in target.topics if not one.restoring}
        lasting = [one for one in self._queues.values() if not is_share_queue(one)]
        queues = [one for one in lasting if one.owns_topic or one.topic not in live]
        self._cluster.queues.extend(queues)
        if queues:
            self._notes.append(
                "warning: queues that read no mirrored topic are as old as the backup: "
                "jobs sent since then are missing, and jobs finished since then are repeated"
            )
        for name in sorted({one.topic for one in queues} | (self._streams.keys() - live)):
            self._add_offsets(self._topics[name].topic_id, self._add_topic(self._topics[name], name).topic_id)
        self._cluster.group_configs.extend(self._whole.cluster.group_configs)
        saved, present, amqp = self._whole.cluster.amqp.put, target.amqp.put, self._cluster.amqp.put
        self._add_vhosts(*saved.vhosts)
        amqp.exchanges.extend(self._missing_exchanges.values())
        amqp.queues.extend(saved.queues)
        amqp.bindings.extend(saved.bindings)
        for topic in (one for one in target.topics if one.name in live and one.name in self._streams):
            if topic.mirror.source_topic_id != self._topics[topic.name].topic_id or len(topic.partitions) > 1:
                remove_streams(amqp, {topic.name})
                self._notes.append(f"stream {topic.name!r} is left out: that topic exists, and is no mirror of it")
        # A restored policy could drop the messages of a live queue, or override the operator's own.
        in_use = {one.vhost for one in present.queues if one.stored_as in self._live_queues}
        in_use |= {one.vhost for one in present.queues if one.stream and one.stored_as in live}
        in_use |= {one.vhost for one in present.policies if one not in saved.policies}
        for policy in saved.policies:
            if policy.vhost not in in_use:
                amqp.policies.append(policy)
            elif policy not in present.policies:
                self._notes.append(f"policy {policy.name!r} is left out: its virtual host has other policies or queues")

    def add_copy(self, source: str, queue: pb.Queue | None, name: str) -> None:
        """Bindings, groups and other queues stay with the original, which may still be in use."""
        declared = copy(self._streams.get(source) if queue is None else self._declared.get(queue.name))
        if declared is not None:
            if len(name.encode()) > 255 or name.startswith("amq."):
                hint = "use at most 255 bytes, and do not begin with amq."
                raise BackupError(f"{name!r:.80} cannot be the name of an AMQP queue", hint=hint)
            declared.name, declared.stored_as = name, stored_name(declared.vhost, name)
            _isolate(declared)
            self._notes.append("policies, auto-delete, x-expires and a dead-letter exchange have no effect on the copy")
            self._declare(declared)
            name = declared.stored_as
        topic = self._add_topic(self._topics[source], name)
        for config in ARCHIVE_ID, REMOTE_STORAGE:  # the archive knows only the old name
            topic.configs.pop(config, None)
        if topic.mirror.report.details.archive_id:
            topic.mirror.report.details.archive_id = ""
        self._notes.append("under a new name, bindings, committed offsets and other attached queues are left out")
        if queue is None or not queue.owns_topic:
            topic.configs.update({"retention.ms": "-1", "retention.bytes": "-1"})
            self._notes.append("the copy has no retention unless --config sets one: delete it when you are done")
        if queue is None:
            return
        try:
            check_queue_name(name)
        except NameInvalid as invalid:
            raise BackupError(invalid.message, hint=invalid.hint) from None
        queue = copy(queue)
        queue.name = queue.topic = name
        queue.keeps_restored = True
        if queue.implicit_dead_letters and declared is not None:
            queue.policy.dead_letters = ""  # the copy gets its own at first use
        has_dead_letters = bool(queue.policy.dead_letters or (queue.group and queue.policy.max_attempts))
        queue.implicit_dead_letters = False
        queue.ClearField("letters_of")
        queue.group = queue.group_type = ""
        for field in ("ttl_ms", "max_length", "max_bytes"):
            queue.policy.ClearField(field)
        self._notes.append("the copy has no length limit or time-to-live, and its restored messages never expire")
        if has_dead_letters:
            queue.policy.dead_letters, queue.maker = name + DEAD_SUFFIX, ""
            if not self._uses_live(queue):
                self._add_empty_dead_letters(queue.policy.dead_letters, topic)
        self._cluster.queues.append(queue)

    def _uses_live(self, queue: pb.Queue) -> bool:
        if live := queue.policy.dead_letters in self._live_queues:
            self._notes.append(f"dead letters of {queue.name!r} go to the existing {queue.policy.dead_letters!r}")
        return live

    def _add_topic(self, saved: TopicState, name: str) -> TopicState:
        topic = self._cluster.topics.add(name=name, configs=saved.configs, partitions=saved.partitions)
        topic.topic_id = self._begun.get(name) or secrets.token_bytes(16)
        for one in saved.partitions:
            if one.group_id in self._whole.partitions:
                self.contents.partitions[one.group_id].CopyFrom(self._whole.partitions[one.group_id])
        return topic

    def _add_empty_dead_letters(self, name: str, source: TopicState) -> None:
        empty = TopicState(configs={key: value for key, value in source.configs.items() if key == "max.message.bytes"})
        empty.partitions.add(replicas_wanted=source.partitions[0].replicas_wanted)
        self._add_topic(empty, name)
        policy = pb.QueuePolicy(max_attempts=0, dead_letters="")
        self._cluster.queues.add(name=name, topic=name, owns_topic=True, policy=policy)

    def _add_offsets(self, old_id: bytes, new_id: bytes) -> None:
        for group in self._whole.groups:
            if offsets := [one for one in group.offsets if one.partition.topic_id == old_id]:
                for one in self.contents.groups.add(group=group.group, offsets=offsets, is_kept=group.is_kept).offsets:
                    one.partition.topic_id = new_id

    def _add_bindings(self, queue: pb.AmqpQueue) -> None:
        for one in self._whole.cluster.amqp.put.bindings:
            if not one.to_exchange and (one.vhost, one.destination) == (queue.vhost, queue.name):
                self._cluster.amqp.put.bindings.append(one)
                if (exchange := self._missing_exchanges.pop((one.vhost, one.source), None)) is not None:
                    self._cluster.amqp.put.exchanges.append(exchange)
                    self._notes.append(f"exchange {one.source!r} was missing, and is restored without other bindings")

    def _add_vhosts(self, *names: str) -> None:
        """Add the virtual hosts that are needed. An existing one keeps its settings."""
        saved, amqp = self._whole.cluster.amqp.put, self._cluster.amqp.put
        missing = self._missing_vhosts.intersection(names)
        amqp.vhosts.extend(names)
        amqp.quorum_vhosts.extend(one for one in saved.quorum_vhosts if one in missing)
        amqp.vhost_metadata.extend(one for one in saved.vhost_metadata if one.vhost in missing)

    def _declare(self, queue: pb.AmqpQueue) -> None:
        self._add_vhosts(queue.vhost)
        self._cluster.amqp.put.queues.append(queue)
        if queue.stream and not queue.ignores_policies:
            self._notes.append(f"stream {queue.name!r} keeps its retention, unless the cluster's policies allow more")
        elif queue.policy:
            self._notes.append(f"{queue.name!r} was saved under policy {queue.policy!r}; the cluster's policies apply")
        exchange = queue_arguments(queue).get("x-dead-letter-exchange")
        if isinstance(exchange, str) and not queue.ignores_policies:
            missing = ", which is missing: declare it" if (queue.vhost, exchange) in self._missing_exchanges else ""
            self._notes.append(f"dead letters of {queue.name!r} go to exchange {exchange!r}{missing}")
