"""Says how long a change lasts, and which settings have no effect, for the command line and the console."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from quorumlog.aio.managing.amqp import AmqpQueue
from quorumlog.common.amqp.arguments import (
    ALTERNATE,
    FOREIGN_KEYS,
    IGNORED_KEYS,
    LIMIT_KEYS,
    QUEUE_KEYS,
    STREAM,
    STREAM_KEYS,
    is_policy_for,
)
from quorumlog.common.findings.archives import ARCHIVE_ID, REMOTE_STORAGE, stop_serving_command
from quorumlog.common.text import first_few
from quorumlog.descriptions import TopicDescription
from quorumlog.errors import InvalidRequest

REMARK_SECONDS = 2.0
"""How long to wait for an answer that can only add a remark."""
RETENTION_CONFIGS = ("retention.ms", "retention.bytes")
SERVING_CONFIGS = frozenset({ARCHIVE_ID, REMOTE_STORAGE})
"""A node keeps these through a reset, for the sake of Kafka's tools."""
_COMPACTION_CONFIGS = (
    *("delete.retention.ms", "max.compaction.lag.ms", "min.compaction.lag.ms"),
    *("min.cleanable.dirty.ratio", "segment.ms"),
)
_NO_EFFECT = "No effect: "
"""How the help of a config begins that is accepted only for Kafka's sake."""
_EFFECTIVE_KEYS = {
    "classic_queues": {*QUEUE_KEYS, *LIMIT_KEYS} - {"delivery-limit"},
    "quorum_queues": {*QUEUE_KEYS, *LIMIT_KEYS},
    "streams": {*STREAM_KEYS},
    "exchanges": {ALTERNATE},
}
"""The keys of a policy that do something, by the kind of thing that it applies to."""


def transfer_outlook(node_id: int) -> str:
    """Return how long a node keeps a leadership that is moved to it."""
    return (
        f"Node {node_id} stays the leader until the partition is transferred or reassigned again, "
        "except while it is down or much slower than another."
    )


def config_remarks(topic: TopicDescription, names: Iterable[str], *, is_trimmed: bool = False) -> dict[str, str]:
    """Return a sentence for each of these configs that has no effect on a described topic, or may not last.

    `is_trimmed` says that an archiver with `--local` governs it.
    """
    helps = {entry.name: entry.help for entry in topic.config_entries}
    cleanup = topic.configs.get("cleanup.policy", "delete")
    remarks = {}
    for name in names:
        if helps.get(name, "").startswith(_NO_EFFECT):
            remarks[name] = f"{name} has no effect: {helps[name].removeprefix(_NO_EFFECT)}"
        elif name in _COMPACTION_CONFIGS and "compact" not in cleanup:
            remarks[name] = f"{name} has no effect unless cleanup.policy includes compact."
        elif name in RETENTION_CONFIGS and "delete" not in cleanup:
            remarks[name] = f"{name} has no effect unless cleanup.policy includes delete."
        elif name in RETENTION_CONFIGS and is_trimmed:
            remarks[name] = (
                f"An archiver with --local deletes this topic's records, and sets {name} to -1 whenever it starts. "
                "Until then, another value may delete records before they are archived. Change --local instead."
            )
    return remarks


def check_serving_ends(altered: TopicDescription) -> None:
    """Refuse a reset of `SERVING_CONFIGS` after which, as its dry run shows, the topic would be served as before."""
    if ARCHIVE_ID in altered.configs:
        message = f"topic {altered.name!r} is served from an archive, which a reset does not end; nothing was changed"
        hint = f"to let its consumers skip the archived records: {stop_serving_command(altered.name)}"
        raise InvalidRequest(message, hint=hint, code="INVALID_CONFIG")


def policy_kind(queue: AmqpQueue) -> str:
    """Return the type of a queue as a policy's `apply_to` names it."""
    return "streams" if queue.type == STREAM else f"{queue.type}_queues"


def policy_remarks(
    apply_to: str, definition: Mapping[str, object], matched: Collection[AmqpQueue] | None = None
) -> Iterator[str]:
    """Yield a sentence for each part of a policy that has no effect at all, or none on a type of queue.

    `matched` are the queues that its pattern matches, if those are known. Types that they lack are not mentioned.
    """
    kinds = [kind for kind in _EFFECTIVE_KEYS if is_policy_for(kind, apply_to, definition)]
    for key in definition:
        if key in IGNORED_KEYS:
            yield f"{key} has no effect: it only tunes RabbitMQ's storage or placement."
        elif kinds and not any(key in _EFFECTIVE_KEYS[kind] for kind in kinds):
            yield f"{key} has no effect on {' or '.join(map(_spoken, kinds))}."
        elif names := [
            one.name for one in matched or () if policy_kind(one) in kinds and _overrules(one, key, definition[key])
        ]:
            yield f"{key} has no effect on {first_few(names)}, where the queue's own argument x-{key} wins."
    for kind, foreign_keys in FOREIGN_KEYS.items():
        if kind in kinds or apply_to not in ("all", "queues", kind):
            continue
        names = [one.name for one in matched or () if policy_kind(one) == kind]
        if names or not kinds or (matched is None and kind != "streams"):
            keys = " and ".join(key for key in definition if key in foreign_keys)
            examples = f" ({first_few(names)})" if names else ""
            yield f"Because of {keys}, the whole policy has no effect on {_spoken(kind)}{examples}, as in RabbitMQ."


def _overrules(queue: AmqpQueue, key: str, value: object) -> bool:
    """Whether a queue keeps another value that it was declared with. Of two limits, the lower one applies."""
    declared = queue.declared_arguments.get(f"x-{key}", value)
    if queue.type == STREAM or key not in QUEUE_KEYS or (key, queue.type) == ("overflow", "quorum"):
        return False
    if isinstance(declared, int) and isinstance(value, int):
        return declared >= 0 and (value < 0 or declared < value)  # a negative delivery limit means none
    return declared != value


def _spoken(kind: str) -> str:
    return kind.replace("_", " ")
