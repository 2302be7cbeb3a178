"""Cluster feature levels, like Kafka's `metadata.version`.

An older node stops at a command that it does not know, and silently ignores unknown control records and configs. So
nothing new is stored or sent to peers until the cluster's level allows it. The level only rises.
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error


class FeatureLevel(IntEnum):
    """What a cluster may store and send. Each level includes the lower ones.

    A release has one level, which has a further name for each of its features. Check that name. Nodes serve only from
    `OLDEST_SERVED` on, so lower levels have a name only if stored data or the replay of old log entries depends on it.
    """

    BASE = 1
    """Release 0.1."""
    SECURITY = 7
    """From here on, a new cluster has default limits, and the metadata records removed nodes."""
    LEADER_COMPRESSION = 10
    """From here on, a topic records that its `compression.type` has named a codec."""
    RESTORED_AGE = 14
    """From here on, retention counts a record's age from its topic's promotion."""

    RELEASE_0_8 = 14

    RELEASE_0_9 = 15
    GROUP_STARTS = 15
    """A consumer group stores its topics, and where it starts without a commit. Its coordinator asks their leaders."""
    LASTING_DELETIONS = 15
    """A partition stores the offset below which its records were deleted by an order. No archive supplies those."""
    MIRRORED_ARCHIVES = 15
    """A mirror reports the archive that its source serves, and the promoted topic is served from it."""
    ARCHIVE_FORMAT_2 = 15
    """Archivers write files with times in microseconds, which the nodes may have to serve."""
    SOFT_HOLDS = 15
    """Soft holds give way to a filling disk, unused groups make room, and a group records a takeover of its commits."""
    SCRAM_PAIRS = 15
    """The leader decides a change of single SCRAM mechanisms, and records a first one that a second may follow."""
    DISOWNING = 15
    """The routes and timers of a deleted user are told from those of a later user of that name."""
    KEY_PLACEMENTS = 15
    """A queue that is ordered by key stores which hash places its keys, and leaders ask each other which keys wait."""
    UNDECLARED_TYPES = 15
    """The type that an AMQP queue gets from its virtual host is stored only among the arguments in effect."""
    JOB_IDS = 15
    """A queue with `remember` stores the ids, outcomes and progress of its jobs, and which ones are cancelled."""
    FAIR_QUEUES = 15
    """A queue may have `fair_by_key` and `max_running_per_key`. Its open messages then store their key's hash."""
    PAUSES = 15
    """A queue stores the pauses that workers ask for, and its partitions' leaders pass them on."""


NEWEST: Final = max(FeatureLevel)
"""The highest level that this version supports."""
OLDEST_SERVED: Final = FeatureLevel.RELEASE_0_8  # until 0.10
"""The lowest level at which this version serves. Data of a lower one is migrated: see `controller/migration.py`."""
MIGRATION_FIX: Final = (  # until 0.10: it names the previous release
    "start a majority of the nodes with this release and --migrate, and stop those of older releases; "
    "or, if the others run 0.8, run `quorumlog cluster upgrade --to 14`"
)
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
    """Return why a node with these `features` cannot be this version's peer at `level`, or None if it can."""
    supported = supported_level(features)
    needed = max(level, OLDEST_SERVED)
    if supported >= needed:
        return None
    return make_error(
        pb.UNSUPPORTED_VERSION,
        f"node {node_id} supports only feature level {supported}, but the other nodes need level {needed:d}",
        hint=f"install the version that the other nodes run on node {node_id}",
    )


def data_format(level: int) -> int:
    """Return the data format version that a release must support to open a data folder at feature level `level`.

    Release 0.1 reads formats 1 to 3, so level 2 needs format 4.
    """
    return level + 2 if level > FeatureLevel.BASE else 1
