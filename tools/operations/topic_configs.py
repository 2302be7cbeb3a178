"""Says which of a topic's configs have no effect, or may not last."""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from quorumlog.aio.client import Client
from quorumlog.common.ignored_configs import IGNORED_CONFIGS
from quorumlog.descriptions import TopicDescription
from quorumlog.errors import QuorumlogError

REMARK_SECONDS: Final = 2.0
"""How long to wait for an answer that can only add a remark."""
_RETENTION_CONFIGS: Final = ("retention.ms", "retention.bytes")
_COMPACTION_CONFIGS: Final = (
    *("delete.retention.ms", "max.compaction.lag.ms", "min.compaction.lag.ms"),
    *("min.cleanable.dirty.ratio", "segment.ms"),
)


async def config_remarks(client: Client, topic: TopicDescription, names: Collection[str]) -> dict[str, str]:
    """Return a sentence for each of these configs that has no effect on a topic, or may not last."""
    is_trimmed = False
    if any(name in _RETENTION_CONFIGS for name in names):
        with suppress(QuorumlogError):  # configs can be changed while a coordinator is missing
            is_trimmed = await client.topics.is_trimmed_by_archiver(topic.name, timeout=REMARK_SECONDS)
    cleanup = topic.configs.get("cleanup.policy", "delete")
    remarks = {}
    for name in names:
        if name in IGNORED_CONFIGS:
            remarks[name] = f"{name} has no effect: {IGNORED_CONFIGS[name]}"
        elif name in _COMPACTION_CONFIGS and "compact" not in cleanup:
            remarks[name] = f"{name} has no effect unless cleanup.policy includes compact."
        elif name in _RETENTION_CONFIGS and "delete" not in cleanup:
            remarks[name] = f"{name} has no effect unless cleanup.policy includes delete."
        elif name in _RETENTION_CONFIGS and is_trimmed:
            remarks[name] = (
                f"An archiver with --local deletes this topic's records, and sets {name} to -1 whenever it starts. "
                "Until then, another value may delete records before they are archived. Change --local instead."
            )
    return remarks


async def config_warnings(client: Client, topic: TopicDescription, changed: Collection[str]) -> list[str]:
    """The remarks on configs that were just changed. One that now limits nothing needs none."""
    names = [name for name in changed if topic.configs.get(name) != "-1"]
    return list((await config_remarks(client, topic, names)).values())
