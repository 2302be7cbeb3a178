"""The rules of the schema registry's topic. An id must name one schema for ever, so the topic may lose no record.

Each `refuse_` function returns the error that forbids something, or None if it is allowed.
"""

from collections.abc import Mapping
from typing import Final

from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import Topic
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.names import SCHEMAS_CONFIGS, SCHEMAS_DELETABLE, SCHEMAS_FIRST_ID, SCHEMAS_TOPIC

_HOLDS: Final = f"topic {SCHEMAS_TOPIC!r} holds the schema registry"
_DELETE_SCHEMAS: Final = "to remove schemas, use quorumlog schema delete"
_FIRST_ID_MIN: Final = 1_000_000
_FIRST_ID_GROWS_FROM_MS: Final = 1_767_225_600_000
"""The start of 2026. Counted in seconds from then, ids fit into their 31 bits for 68 years."""


def with_registry_defaults(name: str, configs: dict[str, str]) -> dict[str, str]:
    """The usual default retention would expire the registry, if its topic is created by hand or a config is reset."""
    return SCHEMAS_CONFIGS | configs if name == SCHEMAS_TOPIC else configs


def with_first_id(
    catalogue: CatalogueState, name: str, configs: dict[str, str], now_ms: int, *, is_restored: bool
) -> dict[str, str]:
    """Keep a new registry clear of the ids that the origin of copied topics may have given out after the copy.

    The first id grows by one a second, so that two restores of one backup do not begin with the same.
    """
    if name != SCHEMAS_TOPIC:
        return configs
    if not (is_restored or any(one.restored_at_ms or one.restoring or one.mirror for one in catalogue.topics.values())):
        return configs
    first_id = _FIRST_ID_MIN + max(0, now_ms - _FIRST_ID_GROWS_FROM_MS) // 1000
    return configs | {SCHEMAS_FIRST_ID: str(first_id)}


def refuse_registry_shape(name: str, configs: Mapping[str, str], partitions: int) -> pb.Error | None:
    """Forbid several partitions, retention and compaction."""
    if name != SCHEMAS_TOPIC:
        return None
    if partitions != 1:
        return make_error(pb.INVALID_REQUEST, f"{_HOLDS}, which needs it to have one partition", hint="leave it at one")
    if is_compacted(configs) or any(configs.get(one, "-1") != "-1" for one in ("retention.ms", "retention.bytes")):
        return make_error(pb.INVALID_CONFIG, f"{_HOLDS}, so it has no retention or compaction", hint=_DELETE_SCHEMAS)
    return None


def refuse_registry_trim(topic: Topic) -> pb.Error | None:
    """Forbid deleting records."""
    if topic.name != SCHEMAS_TOPIC:
        return None
    return make_error(pb.INVALID_REQUEST, f"{_HOLDS}, which needs all of its records", hint=_DELETE_SCHEMAS)


def refuse_registry_deletion(topic: Topic) -> pb.Error | None:
    """Forbid deleting the topic without a deliberate step before. An unfinished copy has given out no id."""
    if topic.name != SCHEMAS_TOPIC or topic.mirrored or topic.restoring:
        return None
    if topic.configs.get(SCHEMAS_DELETABLE) == "true":
        return None
    message = f"{_HOLDS}; a new one would give the ids in existing records to other schemas"
    hint = f"to replace it with a copy, first run quorumlog topic alter {SCHEMAS_TOPIC} -c {SCHEMAS_DELETABLE}=true"
    return make_error(pb.INVALID_REQUEST, message, hint=hint)
