"""Names and recognizes the queues of MQTT's shared subscriptions (`$share/GROUP/FILTER`), for nodes and tools."""

import re
from hashlib import sha256
from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import MQTT_MESSAGES

_QUEUE_NAME: Final = re.compile(r"mqtt\.share\.[0-9a-f]{16}\.[0-9]+")


def share_queue_name(name: bytes, since: int) -> str:
    """The queue of the shared subscription `name` that began at the offset `since`.

    The offset tells it from an earlier subscription of that name, whose queue may not be deleted yet.
    """
    return f"mqtt.share.{sha256(name).hexdigest()[:16]}.{since}"


def is_share_queue(queue: pb.Queue) -> bool:
    """Whether a queue serves a shared subscription. It lasts only as long as its subscribers' sessions."""
    return queue.topic == MQTT_MESSAGES and queue.policy.follows_retention and bool(_QUEUE_NAME.fullmatch(queue.name))
