"""Cluster feature levels, like Kafka's `metadata.version`.

An older node stops at a command that it does not know, and silently ignores unknown control records and configs. So
nothing new is stored or sent to peers until the cluster's level allows it. The level only rises.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error


class FeatureLevel(IntEnum):
    """What a cluster may store and send. Each level includes the lower ones."""

    BASE = 1
    """Release 0.1."""
    KAFKA = 2
    """The Kafka protocol, adding partitions and deleting records."""
    QUEUES = 3
    """Work queues and delayed messages."""
    AMQP = 4
    """The AMQP protocol."""
    TRANSACTIONS = 5
    """Transactions."""
    COMPACTION = 6
    """Compacted topics."""
    SECURITY = 7
    """Users, ACLs, quotas, limits, and restoring a backup."""
    BLOB_FILES = 8
    """Log entries are stored in RocksDB's blob files."""
    RELEASE_0_3 = 9
    """Everything that release 0.3 newly stores or sends; the changelog lists it."""
    RELEASE_0_4 = 10
    """Everything that release 0.4 newly stores or sends; the changelog lists it."""
    RELEASE_0_5 = 11
    """Everything that release 0.5 newly stores or sends; the changelog lists it."""
    RELEASE_0_6 = 12
    """Everything that release 0.6 newly stores or sends; the changelog lists it."""
    RELEASE_0_7 = 13
    """Everything that release 0.7 newly stores or sends; the changelog lists it."""
    SPAN_TIMESTAMPS = 13
    """Rows of a log's sparse index also hold the largest timestamp since the previous row."""
    CONSUME_SUSPECTS = 13
    """The node of a `Consume` stream tells a queue's leader which messages the client held when its stream broke."""
    MQTT_EXACT_RESUME = 13
    """MQTT sessions store unfinished retained messages, acknowledged ranges, and checksums of messages with QoS 2."""
    MQTT_CLIENT_ACLS = 13
    """`{client}` in an ACL, which an older node would take for plain text."""
    MQTT_FLEETS = 13
    """Listing and ending MQTT sessions, owners of retained messages, reserves, and backlogs as ranges."""


NEWEST: Final = max(FeatureLevel)
"""The highest level that this version supports."""
_PREFIX: Final = "level="
ADVERTISED: Final = (f"{_PREFIX}{NEWEST}",)
"""The `features` that this version sends to its peers."""


def supported_level(features: Iterable[str]) -> int:
    """Return the highest level that a peer with these `features` supports. Release 0.1 sends none."""
    numbers = (feature.removeprefix(_PREFIX) for feature in features if feature.startswith(_PREFIX))
    return max([FeatureLevel.BASE.value, *(int(n) for n in numbers if n.isdecimal() and len(n) < 10)])


def stored_level(level: int) -> int:
    """Encode `level` for a protobuf field. Level 1 becomes 0 (unset), because release 0.1 rejects unknown fields."""
    return level if level > FeatureLevel.BASE else 0


def loaded_level(field: int) -> int:
    """The inverse of `stored_level`."""
    return field or FeatureLevel.BASE.value


def refuse_old_node(node_id: int, features: Iterable[str], level: int) -> pb.Error | None:
    """Return why a node with these `features` cannot be in a cluster at `level`, or None if it can."""
    supported = supported_level(features)
    if supported >= level:
        return None
    return make_error(
        pb.UNSUPPORTED_VERSION,
        f"node {node_id} supports only feature level {supported}, but the cluster is at level {level}",
        hint=f"install the version that the other nodes run on node {node_id}",
    )


def data_format(level: int) -> int:
    """Return the data format version that a release must support to open a data folder at feature level `level`.

    Release 0.1 reads formats 1 to 3, so level 2 needs format 4.
    """
    return level + 2 if level > FeatureLevel.BASE else 1


def require_level(level: int, needed: FeatureLevel, feature: str) -> pb.Error | None:
    """Return the error for using `feature` (such as "adding partitions") at `level`, or None if it is available."""
    if level >= needed:
        return None
    return make_error(
        pb.UNSUPPORTED_VERSION,
        f"{feature} needs cluster feature level {needed}, but the cluster is at level {level}",
        hint="install this version on every node, then run: quorumlog cluster upgrade",
    )
