"""What MQTT takes from a mirror's last report once its topics are promoted."""

from __future__ import annotations

from quorumlog.node.metadata.mqtt_topics import is_marked
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import Topic
from quorumlog.proto.mirrors.mqtt import is_copied
from quorumlog.proto.names import MQTT_MARK, MQTT_RETAINED


def has_lost_its_mark(topic: Topic) -> bool:
    """Whether a promoted topic served MQTT at its source. A mirror of release 0.6 does not copy that config."""
    if topic.mirror is None or topic.mirrored or is_marked(topic):
        return False
    return MQTT_MARK in topic.mirror.report.configs_not_copied


def retained_offset(catalogue: CatalogueState, messages: Topic) -> int:
    """The offset in a promoted `mqtt` below which `mqtt.retained` has all retained messages; 0 if that is unknown."""
    retained = catalogue.topic(MQTT_RETAINED)
    if messages.mirror is None or retained is None or retained.mirror is None:
        return 0
    checkpoint = messages.mirror.report.retained_checkpoint
    return checkpoint.offset if is_copied(checkpoint, messages.mirror.report, retained.mirror.report) else 0
