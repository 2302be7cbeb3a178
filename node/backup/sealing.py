"""A restore seals MQTT's topics before it replaces them, so that no write is acknowledged and then deleted.

The seal is an entry in the partition's own log, so that each later leader knows it too.
"""

from __future__ import annotations

from typing import Final

from quorumlog.node.metadata.mqtt_topics import is_marked
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.backup_pb2 import SealLog
from quorumlog.proto.errors import make_error

_FINISH: Final = "wait for quorumlog backup restore; if it was interrupted, run it again"


def is_sealed(replica: Replica) -> bool:
    """As of the applied entries."""
    return replica.partition is not None and replica.partition.is_sealed


def being_replaced(name: str) -> pb.Error:
    """The answer to a write after the seal."""
    message = f"topic {name!r} is being replaced by a restore"
    return make_error(pb.NOT_YET_AVAILABLE, message, hint=_FINISH, outcome=pb.NOT_APPENDED)


def refuse_seal(topic: Topic, replica: Replica, request: SealLog) -> pb.Error | None:
    """Why the leader cannot seal its log. Records that are not committed yet count too."""
    assert replica.partition is not None
    if not is_marked(topic) or topic.restoring or topic.mirrored:
        return make_error(pb.INVALID_REQUEST, f"a restore cannot replace topic {topic.name!r}", hint="delete it first")
    if len(replica.partition.timers.table):
        message = f"topic {topic.name!r} has delayed or scheduled messages, which a restore would delete"
        return make_error(pb.INVALID_REQUEST, message, hint="cancel them first")
    if request.only_if_empty and has_records(replica):
        return make_error(pb.TOPIC_EXISTS, f"topic {topic.name!r} of this cluster already has records")
    return None


def has_records(replica: Replica) -> bool:
    return replica.log_end_offset > replica.log_start_offset
