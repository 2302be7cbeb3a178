"""The topic configs that are accepted only so that Kafka applications can create their topics unchanged."""

from typing import Final

_ALWAYS_SYNCED: Final = "every write is synced before it is acknowledged."
_FIXED_LEVEL: Final = "the leader compresses at a fixed level."
_NO_SEGMENTS: Final = "logs are stored in RocksDB, not in segment files."
_NO_TIERS: Final = "the options of quorumlog archive run decide that."
_NOT_THROTTLED: Final = "replication is not throttled by topic."
_ONE_FORMAT: Final = "only the message format of Kafka 0.11 and later is served."

IGNORED_CONFIGS: Final = {
    "compression.gzip.level": _FIXED_LEVEL,
    "compression.lz4.level": _FIXED_LEVEL,
    "compression.zstd.level": _FIXED_LEVEL,
    "errors.deadletterqueue.group.enable": "ACLs decide that.",
    "file.delete.delay.ms": _NO_SEGMENTS,
    "flush.messages": _ALWAYS_SYNCED,
    "flush.ms": _ALWAYS_SYNCED,
    "follower.replication.throttled.replicas": _NOT_THROTTLED,
    "index.interval.bytes": _NO_SEGMENTS,
    "leader.replication.throttled.replicas": _NOT_THROTTLED,
    "local.retention.bytes": _NO_TIERS,
    "local.retention.ms": _NO_TIERS,
    "max.decompressed.message.bytes": "the node's batch_inflated_bytes_max applies.",
    "message.downconversion.enable": _ONE_FORMAT,
    "message.format.version": _ONE_FORMAT,
    "min.insync.replicas": "every write waits for a majority. Unless it is set, Kafka clients read that majority here. "
    "A higher value is refused.",
    "preallocate": _NO_SEGMENTS,
    "remote.copy.lag.bytes": _NO_TIERS,
    "remote.copy.lag.ms": _NO_TIERS,
    "remote.log.copy.disable": _NO_TIERS,
    "segment.bytes": _NO_SEGMENTS,
    "segment.index.bytes": _NO_SEGMENTS,
    "segment.jitter.ms": _NO_SEGMENTS,
    "unclean.leader.election.enable": "a replica that lacks acknowledged records leads only after "
    "quorumlog cluster recover.",
}
"""Why each has no effect."""
