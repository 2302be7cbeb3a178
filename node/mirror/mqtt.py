"""Lets MQTT resume on a standby cluster whose mirrored topics were promoted, from the mirror's last report.

A *mirror* copies topics from a source cluster to the standby, and reports how far it has come. *Promoting* a topic ends
the copying. MQTT stores all messages in the topic `mqtt`, and copies the retained ones from there to `mqtt.retained`.
"""

from quorumlog.common.mirrors.mqtt import is_copied
from quorumlog.node.metadata.mqtt_topics import is_marked
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import Topic
from quorumlog.proto.names import MQTT_MARK, MQTT_RETAINED


def has_lost_its_mark(topic: Topic) -> bool:
    """Whether a promoted topic lacks the config that marks it as MQTT's, although its source had that config.

    Topics that were mirrored by release 0.6 are stored without it.
    """
    # `mirror` is kept after the promotion, but `mirrored` is true only until then.
    if topic.mirror is None or topic.mirrored or is_marked(topic):
        return False
    return MQTT_MARK in topic.mirror.report.configs_not_copied


def retained_offset(catalogue: CatalogueState, messages: Topic) -> int:
    """The offset in a promoted `mqtt` below which all retained messages are in `mqtt.retained`; 0 if that is unknown.

    `messages` is the topic `mqtt`. The checkpoint is that offset as it was on the source cluster. It holds here only if
    the mirror has copied both topics far enough.
    """
    retained = catalogue.topic(MQTT_RETAINED)
    if messages.mirror is None or retained is None or retained.mirror is None:
        return 0
    checkpoint = messages.mirror.report.retained_checkpoint
    return checkpoint.offset if is_copied(checkpoint, messages.mirror.report, retained.mirror.report) else 0
