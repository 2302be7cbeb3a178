"""A node's settings and fixed behaviour, under the names of Kafka's broker and group configs."""

from typing import Final

from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.groups.group import RANGE, UNIFORM
from quorumlog.node.groups.kafka.heartbeats import INTERVAL_MS
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.listeners.kafka import release
from quorumlog.node.metadata.configs import CONFIGS, majority_of
from quorumlog.node.metadata.decisions import INTERNAL_REPLICAS_MAX, TopicDefaults
from quorumlog.node.metadata.topics import GROUPS_PARTITIONS
from quorumlog.node.replica.producers import PRODUCER_TTL_MS
from quorumlog.proto import client_pb2 as pb

THROTTLES: Final = (
    "follower.replication.throttled.rate",
    "leader.replication.throttled.rate",
    "replica.alter.log.dirs.io.max.bytes.per.second",
)
"""kafka-reassign-partitions sets these with --throttle, and always clears them."""

_GROUPS: Final = GroupSettings()
GROUP_CONFIGS: Final = {
    "consumer.heartbeat.interval.ms": str(INTERVAL_MS),
    "consumer.session.timeout.ms": str(int(_GROUPS.kafka_session_timeout_seconds * 1000)),
}
_TOPIC_DEFAULTS: Final = {
    "compression.type": "compression.type",
    "log.cleaner.delete.retention.ms": "delete.retention.ms",
    "log.cleaner.max.compaction.lag.ms": "max.compaction.lag.ms",
    "log.cleaner.min.cleanable.ratio": "min.cleanable.dirty.ratio",
    "log.cleaner.min.compaction.lag.ms": "min.compaction.lag.ms",
    "log.cleanup.policy": "cleanup.policy",
    "log.flush.interval.messages": "flush.messages",
    "log.message.timestamp.after.max.ms": "message.timestamp.after.max.ms",
    "log.message.timestamp.before.max.ms": "message.timestamp.before.max.ms",
    "log.message.timestamp.type": "message.timestamp.type",
    "log.retention.bytes": "retention.bytes",
    "log.retention.ms": "retention.ms",
    "log.roll.ms": "segment.ms",
    "log.segment.bytes": "segment.bytes",
    "message.max.bytes": "max.message.bytes",
    "unclean.leader.election.enable": "unclean.leader.election.enable",
}
"""Broker configs that stand for the default of a topic config."""


def broker_configs(config: NodeConfig, cluster: pb.MetadataResponse, *, needs_login: bool) -> dict[str, str]:
    """The node's broker configs, sorted by name."""
    nodes = sum(not node.draining for node in cluster.nodes)
    replicas = min(TopicDefaults().replicas, nodes)
    retention_ms = int(CONFIGS["retention.ms"].default)
    protocol = ("SASL_" if needs_login else "") + ("SSL" if config.tls else "PLAINTEXT")
    ports = [
        (protocol, config.kafka_address, config.kafka_advertised),
        ("EXTERNAL", config.kafka_external_address, config.kafka_external_advertised),
    ]
    listeners = [(name, bound, advertised or bound) for name, bound, advertised in ports if bound]
    values = {
        "advertised.listeners": ",".join(f"{name}://{advertised}" for name, _, advertised in listeners),
        "auto.create.topics.enable": str(config.kafka_auto_create_topics).lower(),
        "broker.id": config.node_id,
        "broker.rack": config.rack,
        "default.replication.factor": replicas,
        "delete.topic.enable": "true",
        "group.consumer.assignors": f"{UNIFORM},{RANGE}",
        "group.consumer.migration.policy": "bidirectional",
        "group.coordinator.rebalance.protocols": "classic,consumer",
        "group.initial.rebalance.delay.ms": 0,
        "group.max.session.timeout.ms": int(_GROUPS.session_timeout_max_seconds * 1000),
        "group.max.size": _GROUPS.members_max,
        "group.min.session.timeout.ms": int(_GROUPS.session_timeout_min_seconds * 1000),
        "inter.broker.protocol.version": release.NAME,
        "listener.security.protocol.map": ",".join(f"{name}:{protocol}" for name, _, _ in listeners),
        "listeners": ",".join(f"{name}://{bound}" for name, bound, _ in listeners),
        "log.cleaner.enable": "true",
        "log.dir": config.data.absolute(),
        "log.dirs": config.data.absolute(),
        "log.retention.hours": retention_ms // 3_600_000,
        "log.retention.minutes": retention_ms // 60_000,
        "min.insync.replicas": majority_of(replicas),
        "node.id": config.node_id,
        "num.partitions": config.kafka_auto_create_partitions,
        "offset.metadata.max.bytes": _GROUPS.metadata_size_bytes_max,
        "offsets.retention.minutes": int((config.group_retention_seconds or _GROUPS.retention_seconds) // 60),
        "offsets.topic.num.partitions": GROUPS_PARTITIONS,
        "offsets.topic.replication.factor": min(INTERNAL_REPLICAS_MAX, nodes),
        "process.roles": "broker,controller",
        "producer.id.expiration.ms": PRODUCER_TTL_MS,
        "socket.request.max.bytes": config.request_bytes_max,
        "transaction.max.timeout.ms": int(config.transaction_timeout_seconds_max * 1000),
        "transaction.state.log.min.isr": majority_of(min(INTERNAL_REPLICAS_MAX, nodes)),
        "transaction.state.log.num.partitions": GROUPS_PARTITIONS,
        "transaction.state.log.replication.factor": min(INTERNAL_REPLICAS_MAX, nodes),
        "transactional.id.expiration.ms": int(config.transactional_id_retention_seconds * 1000),
        **{f"group.{name}": value for name, value in GROUP_CONFIGS.items()},
        **{name: CONFIGS[topic_name].default for name, topic_name in _TOPIC_DEFAULTS.items()},
    }
    return {name: str(values[name]) for name in sorted(values)}
