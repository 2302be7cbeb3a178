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
    """Return the value for a protobuf field: unset for level 1, because release 0.1 rejects unknown fields."""
    return level if level > FeatureLevel.BASE else 0


def loaded_level(field: int) -> int:
    """The inverse of `stored_level`."""
    return field or FeatureLevel.BASE.value


def require_level(level: int, needed: FeatureLevel, feature: str) -> pb.Error | None:
    """Return the error for using `feature` (such as "adding partitions") at `level`, or None if it is available."""
    if level >= needed:
        return None
    return make_error(
        pb.UNSUPPORTED_VERSION,
        f"{feature} needs cluster feature level {needed}, but the cluster is at level {level}",
        hint="install this version on every node, then run: quorumlog cluster upgrade",
    )
