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
    """What a cluster may store and send. Each level includes the lower ones.

    From level 9 on, a release has one level, which has a further name for each of its features. Check that name.
    """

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
    AMQP_EXTENSIONS = 9
    """AMQP policies, default queue types, quorum queues' priorities, and the notes that RabbitMQ adds to messages."""
    AMQP_LARGE_MESSAGES = 9
    """Nodes' own writes may pass a topic's limits, so that the largest messages can be stored, delayed and moved."""
    CONSUMER_CREDIT = 9
    """Consumers' nodes tell leaders of spare credit, unseen messages and short memory."""
    MAKERS = 9
    """Routes and timers record the user who has made them."""
    TEAM_SETTINGS = 9
    """ACLs and limits for prefixes, virtual hosts and users, and RabbitMQ's password hashes."""
    KAFKA_ADMIN = 9
    """Kafka's reassignments, elections and DescribeQuorum, more of its configs, and topic names with `__`."""
    GROUP_CONVERSION = 9
    """A Kafka group changes its protocol while it runs, and keeps negative offsets."""
    GROUP_RESTART_KEYS = 9
    """A consumer group recognizes a member that has restarted."""
    FIRST_PRODUCER_IDS = 9
    """A topic records the first producer id that was given out after its creation."""
    SHARE_GROUPS = 9
    """Share groups. A queue on a topic follows retention, changes its tags, and stores how far it has read."""
    QUEUE_COMPACTION = 9
    """A queue's own topic drops settled messages behind an unsettled one."""
    QUEUE_DRAINING = 9
    """A queue finishes its moves before it is deleted."""
    LEASE_LENGTHS = 9
    """A lease has a length of its own."""
    SUSPECT_MARKS = 9
    """A stored message says whether it was interrupted, and whether it may have crashed a worker."""
    LONG_ERRORS = 9
    """A dead letter keeps its whole error."""
    SCHEDULE_CONTROL = 9
    """Schedules pause, skip runs and mark their records, and delayed messages can be purged."""
    MIRRORS = 9
    """Mirrored topics."""

    RELEASE_0_4 = 10
    AMQP_STREAMS = 10
    """AMQP streams and their policies."""
    VHOST_METADATA = 10
    """Descriptions and tags of virtual hosts."""
    GRANTS = 10
    """RabbitMQ's patterns, tags and user limits, and previous passwords. The leader decides changes of users."""
    TOKEN_LOGINS = 10
    """Logins with a token of the default issuer."""
    FOLLOWER_READS = 10
    """Followers serve Kafka's consumers, and leaders report which of them lag."""
    LEADER_AWAITS_NODES = 10
    """The leader of `__cluster` answers a change once the other nodes have applied it."""
    LEADER_COMPRESSION = 10
    """Leaders compress batches by `compression.type`."""
    BROADCAST_COPIES = 10
    """One request between nodes stores a batch in several partitions."""
    BACKUP_AGE = 10
    """The cluster records its last backup."""
    SCRUB_POSITION = 10
    """A node stores how far it has scrubbed."""
    MIRROR_DETAILS = 10
    """Mirrors report differences, and keep the configs that an operator sets."""
    DELIVERY_LIMITS = 10
    """A queue's rate, `max_running` and coalescing, and releasing a job with a delay."""
    PACKED_MESSAGES = 10
    """Messages that wait behind a busy key are stored as ranges."""
    DEAD_LETTER_COUNTS = 10
    """A queue replicates how many messages have died in each minute."""

    RELEASE_0_5 = 11
    TOKEN_USERS = 11
    """Further issuers of tokens, their users' last logins, and revocation."""
    FORWARDED_PERMITS = 11
    """A forwarded request carries its permit, and its refusal names what was denied."""
    KEY_LOOKUP = 11
    """Looking up keys."""
    SELECTED_MESSAGES = 11
    """Purging and redriving the messages that a filter selects."""
    RETRY_ERRORS = 11
    """A queue stores the error of a message's last attempt."""
    LEASE_TRANSFER = 11
    """A resigning leader passes its leases on."""
    CONSUMER_DETAILS = 11
    """Consumers' nodes tell leaders who holds a message, and where a released one goes."""
    SHARED_STREAM_READS = 11
    """A node's consumers of one AMQP stream share their reads."""
    SHARE_MEMBER_COUNTS = 11
    """Coordinators tell leaders how many members a share group has."""
    DISK_REPORTS = 11
    """Nodes tell each other how slow their disks are, and how much they have spilled."""
    PEER_NAMES = 11
    """Nodes share what the names of peers resolve to."""
    MIRROR_PROBLEM_CODES = 11
    """A mirror's problems have codes."""

    RELEASE_0_6 = 12
    CONSUME = 12
    """`Consume`, and groups of its streams."""
    REQUEST_IDS = 12
    """`Publish` with a `request_id`, and the receipts that recognize a repeated write."""
    EXACT_MOVES = 12
    """Moved messages have numbers, so that each arrives once."""
    DATED_KEY_INDEXES = 12
    """Key indexes have append times and tombstones, so that a key is found in any partition."""
    MQTT = 12
    """MQTT, with its topic config, its ACLs, and queues that filter on keys."""

    RELEASE_0_7 = 13
    SPAN_TIMESTAMPS = 13
    """Rows of a log's sparse index also hold the largest timestamp since the previous row."""
    COPY_SPACE = 13
    """Nodes tell each other their free space and the sizes of their replicas, so that no copy fills a disk."""
    CONSUME_SUSPECTS = 13
    """The node of a `Consume` stream tells a queue's leader which messages the client held when its stream broke."""
    MQTT_RECOVERY = 13
    """A restore replaces MQTT's topics. Backups and mirrors record how far the retained messages are copied."""
    MQTT_EXACT_RESUME = 13
    """MQTT sessions store unfinished retained messages, acknowledged ranges, and checksums of messages with QoS 2."""
    MQTT_CLIENT_ACLS = 13
    """`{client}` in an ACL, which an older node would take for plain text."""
    MQTT_FLEETS = 13
    """Listing and ending MQTT sessions, owners of retained messages, reserves, and backlogs as ranges."""
    GROUP_DEAD_LETTERS = 13
    """A `Consume` group gets a dead-letter queue on first use. A leader keeps rejected messages until it knows that."""
    TEMPORARY_GROUPS = 13
    """A `Consume` group may end with its last stream."""
    ARCHIVE_GROUPS = 13
    """The consumer group of an archiver does not expire."""

    RELEASE_0_8 = 14
    EXHAUSTED_LETTERS = 14
    """Share groups and AMQP queues without a dead-letter route keep the messages that have used up their attempts."""
    MQTT_RESERVED_IDS = 14
    """An MQTT session stores the packet ids of unacknowledged messages that it may not send again."""
    MQTT_KEPT_BACKLOGS = 14
    """MQTT sessions store when they began and whether they were resumed. One of 3.1.1 stays while it is owed any."""
    READER_FLOOR = 14
    """Leaders ask coordinators which records their groups still need. A group records whether it has ever resumed."""


NEWEST: Final = max(FeatureLevel)
"""The highest level that this version supports."""
OLDEST_SERVED: Final = FeatureLevel.RELEASE_0_7
"""The lowest level at which this version serves. Data of a lower one is migrated: see `controller/migration.py`."""
MIGRATION_FIX: Final = (
    "start a majority of the nodes with this release and --migrate, and stop those of older releases; "
    "or, if the others run 0.7, run `quorumlog cluster upgrade` at one of them"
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


def require_level(level: int, needed: FeatureLevel, feature: str) -> pb.Error | None:
    """Return the error for using `feature` (such as "adding partitions") at `level`, or None if it is available."""
    if level >= needed:
        return None
    return make_error(
        pb.UNSUPPORTED_VERSION,
        f"{feature} needs cluster feature level {needed}, but the cluster is at level {level}",
        hint="install this version on every node, then run: quorumlog cluster upgrade",
    )
