"""The topic configs that a mirror copies."""

from typing import Final

COPIED: Final[tuple[str, ...]] = (
    "cleanup.policy",
    "compression.type",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.difference.max.ms",
    "message.timestamp.type",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "mqtt.enable",
    "retention.bytes",
    "retention.ms",
    "segment.ms",
)
"""The configs that have an effect in quorumlog. A broker-wide value at the source counts too."""

SHORT_RETENTION_MS: Final = 3_600_000
"""With less, records go so soon after a promotion or a restore that its operator must be told."""
SOFT_DEFAULTS: Final = {"retention.ms": "604800000", "delete.retention.ms": "86400000"}
"""These defaults wait for readers. They are not copied as values, because a value that is set waits for nobody."""
