"""The configs and rules of MQTT's two topics: `mqtt` has all messages, and `mqtt.retained` the retained ones.

The config MQTT_MARK *marks* them as MQTT's, so that a user's topic of the same name is never taken over.

Each `refuse_` function returns the error that forbids something, or None if it is allowed.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from quorumlog.common.mqtt_shares import is_share_queue
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.metadata.topics import Topic
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.names import MQTT_MARK, MQTT_MESSAGES, MQTT_RETAINED, NAME_CHARACTERS_MAX, serves_mqtt

_COMMON: Final = {MQTT_MARK: "true", "max.message.bytes": str((1 << 20) + (64 << 10))}
"""For both topics. The size limit is 64 KiB above the largest packet, whose batch is slightly larger."""
_COMPACTED: Final = {"cleanup.policy": "compact", "max.compaction.lag.ms": str(24 * 3600 * 1000)}
"""For `mqtt.retained`. A cleared or expired message leaves the disk within a day, even if little else changes."""
NEW_CONFIGS: Final = {MQTT_RETAINED: _COMMON | _COMPACTED, MQTT_MESSAGES: _COMMON}
"""By the name of each of the two topics: the configs with which it is created."""
SHARES_MAX: Final = 1000
"""The most shared subscriptions in a cluster."""
LONG_FILTERS_BYTES_MAX: Final = 4 << 20
"""For all shared filters together that are longer than other queues' tags. They are part of the cluster metadata."""


def new_topic(name: str) -> pb.CreateTopicRequest:
    return pb.CreateTopicRequest(name=name, partitions=1, configs=NEW_CONFIGS[name])


def creation_hint(name: str) -> str | None:
    """How to create one of MQTT's topics; None for another name. The usual hint would leave out its configs."""
    if name not in NEW_CONFIGS:
        return None
    configs = "".join(f" -c {key}={value}" for key, value in NEW_CONFIGS[name].items())
    return f"the first MQTT client creates it. To do that now: quorumlog topic create {name} -p 1{configs}"


def is_marked(topic: Topic) -> bool:
    return serves_mqtt(topic.name, topic.configs)


def with_default_configs(topic: Topic) -> Mapping[str, str]:
    """A topic's configs. An `mqtt.retained` that release 0.6 stored gets the compaction settings of a new one."""
    return {**_COMPACTED, **topic.configs} if topic.name == MQTT_RETAINED and is_marked(topic) else topic.configs


def refuse_share(queue: pb.Queue, others: Sequence[pb.Queue]) -> pb.Error | None:
    """Forbid a new shared subscription's queue if the `others` have left no room for it."""
    if len(others) >= SHARES_MAX:
        message = f"the cluster already has {SHARES_MAX} shared subscriptions"
        return make_error(pb.INVALID_CONFIG, message, hint="end some, or use wildcards")
    if _long_tags_bytes(queue) and sum(map(_long_tags_bytes, (queue, *others))) > LONG_FILTERS_BYTES_MAX:
        message = f"the long filters of shared subscriptions would take over {LONG_FILTERS_BYTES_MAX >> 20} MiB"
        return make_error(pb.INVALID_CONFIG, message, hint="end some, or shorten the filter with wildcards")
    return None


def _long_tags_bytes(queue: pb.Queue) -> int:
    return sum(len(tag.encode()) for tag in queue.policy.tags if len(tag) > NAME_CHARACTERS_MAX)


def refuse_share_deletion(queue: pb.Queue) -> pb.Error | None:
    """Forbid deleting a shared subscription's queue. Its next member would recreate it, and repeat old messages."""
    if not is_share_queue(queue):
        return None
    message = f"queue {queue.name!r} belongs to a shared subscription of MQTT, and is deleted with its last session"
    hint = f"end those with quorumlog mqtt end --filter, or drop its messages: quorumlog queue purge {queue.name}"
    return make_error(pb.INVALID_REQUEST, message, hint=hint)


def refuse_direct_change(topic: Topic) -> pb.Error | None:
    """Forbid clients to add or delete records in `mqtt.retained`. Nodes load it only once, so they would disagree."""
    if topic.name != MQTT_RETAINED or not is_marked(topic):
        return None
    message = f"topic {MQTT_RETAINED!r} is the cluster's own copy of MQTT's retained messages"
    hint = f"produce to {MQTT_MESSAGES!r} with the header ql-mqtt-retain=1, or run quorumlog mqtt retained clear"
    return make_error(pb.INVALID_REQUEST, message, hint=hint)


def refuse_shape(name: str, configs: Mapping[str, str], partitions: int) -> pb.Error | None:
    """Forbid configs or a number of partitions that a marked topic cannot work with."""
    if not serves_mqtt(name, configs):
        return None
    if partitions != 1:
        message = f"topic {name!r} serves MQTT, which needs it to have one partition"
        return make_error(pb.INVALID_REQUEST, message, hint="for parallel work, create a queue on it with --topic")
    if name == MQTT_MESSAGES and is_compacted(configs):
        message = f"topic {name!r} serves MQTT, whose offline sessions need every message"
        return make_error(pb.INVALID_CONFIG, message, hint=f"read the latest retained messages from {MQTT_RETAINED!r}")
    if name == MQTT_RETAINED and not is_compacted(configs):
        message = f"topic {name!r} holds MQTT's retained messages, so it must be compacted"
        return make_error(pb.INVALID_CONFIG, message, hint="set cleanup.policy=compact")
    return None


def refuse_use(topic: Topic) -> pb.Error | None:
    """Forbid MQTT to use an existing topic that is being restored, is a mirror, or lacks the mark."""
    if topic.restoring:
        return make_error(pb.NOT_YET_AVAILABLE, f"topic {topic.name!r} is being restored")
    if topic.mirrored:
        hint = "connect to the source cluster, or promote this one"
        return make_error(pb.NOT_YET_AVAILABLE, f"topic {topic.name!r} is a mirror", hint=hint)
    if not is_marked(topic):
        hint = f"delete it, or let MQTT clients use it: quorumlog topic alter {topic.name} -c {MQTT_MARK}=true"
        return make_error(pb.INVALID_CONFIG, f"topic {topic.name!r} was not created for MQTT", hint=hint)
    return None
