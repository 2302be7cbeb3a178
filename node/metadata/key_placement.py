"""Which hash has placed the keys that wait in a topic's *guarded* queues: those that order or limit each key.

A queue does that within one partition. So a key must not enter a partition while it waits in another. If one hash
has placed all waiting keys, a leader can tell that by itself. Otherwise it asks the others; see `queues/key_gate.py`.

A placement goes from UNKNOWN over EXPECTED to PROVEN, and back to UNKNOWN before a key is stored against its hash.
"""

import zlib
from collections.abc import Callable, Collection, Sequence
from typing import Final

from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import Topic
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeQueues, PlaceKeysRequest
from quorumlog.proto.murmur2 import partition_for_key, partitions_of_keys

type KeyHash = pb.KeyPlacement.Hash.ValueType


def _by_crc32(key: bytes, partitions: int) -> int:
    return zlib.crc32(key) % partitions


def _by_fnv1a(key: bytes, partitions: int) -> int:
    state = 0x811C9DC5
    for byte in key:
        state = ((state ^ byte) * 0x01000193) & 0xFFFFFFFF
    return min(state, (1 << 32) - state) % partitions  # the magnitude of the signed number


PARTITIONERS: Final[dict[KeyHash, Callable[[bytes, int], int]]] = {
    pb.KeyPlacement.MURMUR2: partition_for_key,
    pb.KeyPlacement.CRC32: _by_crc32,
    pb.KeyPlacement.FNV1A: _by_fnv1a,
}
"""The defaults of common clients. Any other partitioner is as safe, but its writes are slower."""


def fits(key_hash: KeyHash, keys: Collection[bytes], partition: int, partitions: int) -> bool:
    """Whether the hash puts all these keys into `partition`."""
    if key_hash == pb.KeyPlacement.MURMUR2:
        return set(partitions_of_keys(keys, partitions).values()) <= {partition}
    partitioner = PARTITIONERS[key_hash]
    return all(partitioner(key, partitions) == partition for key in keys)


def binds_keys(policy: pb.QueuePolicy) -> bool:
    """Whether a queue keeps its promise only while each key waits in one partition."""
    return policy.ordered_by_key or policy.max_running_per_key > 0


def is_guarded(queue: pb.Queue) -> bool:
    """Whether writes are refused for the keys of this queue. Not if a mere reader of the topic may have created it."""
    return binds_keys(queue.policy) and not queue.group and not queue.creator


def guarded_queues(catalogue: CatalogueState, topic: Topic) -> list[pb.Queue]:
    """The queues for which the keys of a write must be checked."""
    if len(topic.partitions) == 1 or not keeps_placements(catalogue):
        return []
    return list(filter(is_guarded, catalogue.queues_of(topic.topic_id)))


def keeps_placements(catalogue: CatalogueState) -> bool:
    return catalogue.feature_level >= FeatureLevel.KEY_PLACEMENTS  # until 0.10


def placement_of(topic: Topic, queues: Sequence[pb.Queue]) -> pb.KeyPlacement:
    """The placement that a topic's guarded `queues` share. Added partitions make it unknown."""
    stored = queues[0].key_placement
    if stored.partitions == len(topic.partitions):
        return stored
    return pb.KeyPlacement(hash=stored.hash, partitions=len(topic.partitions))


def place_new_queue(catalogue: CatalogueState, change: ChangeQueues) -> None:
    """Complete the change that creates the queue `change.put[0]`."""
    queue = change.put[0]
    if not (is_guarded(queue) and keeps_placements(catalogue)):
        return
    if queue.owns_topic:  # it is empty, so any hash fits
        queue.key_placement.state = pb.KeyPlacement.PROVEN
        queue.key_placement.partitions = len(change.topics[0].placements)
        return
    _forget_placements(catalogue, change, queue)


def place_altered_queue(catalogue: CatalogueState, change: ChangeQueues, queue: pb.Queue) -> None:
    """Complete a change that alters `queue`, which is one of `change.put`."""
    if not is_guarded(queue):
        queue.ClearField("key_placement")  # nobody would keep it true
    elif not is_guarded(catalogue.queues[queue.name]):
        _forget_placements(catalogue, change, queue)


def _forget_placements(catalogue: CatalogueState, change: ChangeQueues, queue: pb.Queue) -> None:
    """A queue that is guarded from now on may have records that the others have settled."""
    for other in catalogue.queues_of(queue.topic_id):
        if other.HasField("key_placement") and other.name != queue.name:
            change.put.append(other)
            change.put[-1].ClearField("key_placement")


def decide(catalogue: CatalogueState, request: PlaceKeysRequest) -> ChangeQueues:
    """Return the change for `request`. It is empty if the placement has changed since the sender saw it."""
    change = ChangeQueues(catalogue_version=catalogue.catalogue_version)
    topic = catalogue.topic_by_id(request.topic_id)
    queues = [] if topic is None else guarded_queues(catalogue, topic)
    if topic is None or not queues or placement_of(topic, queues) != request.replaces:
        return change
    placement = pb.KeyPlacement(
        state=request.state, hash=request.hash, partitions=len(topic.partitions), version=catalogue.catalogue_version
    )
    change.put.extend(queues)
    for queue in change.put:
        queue.key_placement.CopyFrom(placement)
    return change


def redrive_partition(catalogue: CatalogueState, topic: Topic, key: bytes, origin: int | None) -> int:
    """Where a redriven letter meets the other messages of its key. `origin` is its earlier partition in this topic."""
    count = len(topic.partitions)
    if not (queues := guarded_queues(catalogue, topic)):
        return partition_for_key(key, count)
    stored = queues[0].key_placement
    # The origin is better evidence than the hash, which may fit a few keys of a custom partitioner by chance.
    if origin is not None and 0 <= origin < count and (stored.state == pb.KeyPlacement.UNKNOWN or never_grew(topic)):
        return origin
    return PARTITIONERS[stored.hash](key, count)


def dead_letter_partition(catalogue: CatalogueState, target: Topic, key: bytes, source_id: bytes, origin: int) -> int:
    """Where a message from partition `origin` of the topic `source_id` goes when it dies."""
    count = len(target.partitions)
    if not (key and (queues := guarded_queues(catalogue, target))):
        return origin % count
    stored = queues[0].key_placement
    source = catalogue.topic_by_id(source_id)
    if stored.state == pb.KeyPlacement.UNKNOWN and source is not None and len(source.partitions) == count:
        return origin
    return PARTITIONERS[stored.hash](key, count)


def never_grew(topic: Topic) -> bool:
    """Whether the first and the last partition were placed together. False if all replicas of one have moved."""
    first = {replica.placed_at_index for replica in topic.partitions[0].placed}
    return any(replica.placed_at_index in first for replica in topic.partitions[-1].placed)
