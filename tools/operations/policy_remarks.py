"""Says which parts of an AMQP policy have no effect."""

from collections.abc import Collection, Iterator, Mapping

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
from quorumlog.common.text import first_few

_EFFECTIVE_KEYS = {
    "classic_queues": {*QUEUE_KEYS, *LIMIT_KEYS} - {"delivery-limit"},
    "quorum_queues": {*QUEUE_KEYS, *LIMIT_KEYS},
    "streams": {*STREAM_KEYS},
    "exchanges": {ALTERNATE},
}
"""The keys of a policy that do something, by the kind of thing that it applies to."""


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
