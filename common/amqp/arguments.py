"""The arguments of queues and exchanges, and the keys of policies, with their valid values."""

import re
from collections.abc import Mapping
from typing import Final

from quorumlog.common.queues.rates import RATE_FORM, per_second
from quorumlog.proto.amqp_fields import Table, to_bytes
from quorumlog.proto.queue_headers import PRIORITY_MAX

TTL_MS_MAX: Final = 315_360_000_000
"""Ten years, as in RabbitMQ."""
QUORUM_DELIVERY_LIMIT: Final = 20
STORED_BYTES_MAX: Final = 2048
"""Of a larger table of arguments, only those with an effect are stored."""
STRATEGY: Final = "x-dead-letter-strategy"
ALTERNATE: Final = "alternate-exchange"
QUEUE_TYPES: Final = ("classic", "quorum")
"""The queue types that can be the default of a virtual host."""
STREAM: Final = "stream"
AGE_FORM: Final = "an age such as 7D, in Y, M, D, h, m or s"
_AGE_SECONDS: Final = {"Y": 365 * 86400, "M": 30 * 86400, "D": 86400, "h": 3600, "m": 60, "s": 1}

DELAYED: Final = "x-delayed-message"
HASH: Final = "x-consistent-hash"
ROUTING_TYPES: Final = ("direct", "fanout", "topic", "headers", HASH)
EXCHANGE_TYPES: Final = (*ROUTING_TYPES, DELAYED)
HASH_PROPERTIES: Final = ("message_id", "correlation_id", "timestamp")
WEIGHT_MAX: Final = 999_999_999
HEADER_MATCHES: Final = ("all", "any", "all-with-x", "any-with-x")
DELAYED_PREFIX: Final = "amq.delayed."
"""Followed by a delayed exchange's name, it names the queue of that exchange's messages, hidden from AMQP clients."""

PATTERN_CHARACTERS_MAX: Final = 1024
APPLY_TO: Final = ("all", "queues", "classic_queues", "quorum_queues", "streams", "exchanges")
QUEUE_KEYS: Final = (
    *("message-ttl", "expires", "max-length", "max-length-bytes", "overflow", "delivery-limit", "consumer-timeout"),
    *("dead-letter-exchange", "dead-letter-routing-key", "dead-letter-strategy"),
)
"""Policy keys that stand for the queue argument with `x-` in front."""
FAIR_KEYS: Final = ("fair-by", "max-running-per-key")
"""The `LIMIT_KEYS` that have no effect on a transient queue."""
LIMIT_KEYS: Final = ("rate", "max-running", *FAIR_KEYS)
"""Policy keys that RabbitMQ lacks. They show as arguments with `x-` in front, but a declaration cannot set them."""
_STREAM_TUNING: Final = ("stream-max-segment-size-bytes", "stream-filter-size-bytes", "initial-cluster-size")
STREAM_ONLY_KEYS: Final = ("max-age", *_STREAM_TUNING)
STREAM_KEYS: Final = ("max-age", "max-length-bytes", "consumer-timeout")
"""The policy keys that have an effect on a stream."""
IGNORED_KEYS: Final = (
    *_STREAM_TUNING,
    *("queue-mode", "queue-version", "queue-leader-locator", "queue-master-locator", "target-group-size"),
    *("max-in-memory-length", "max-in-memory-bytes"),
)
"""They tune RabbitMQ's storage and placement, and change nothing that a client sees."""
POLICY_KEYS: Final = (*QUEUE_KEYS, "max-age", *LIMIT_KEYS, ALTERNATE, *IGNORED_KEYS)

_NUMBERS: Final = {
    "x-message-ttl": (0, TTL_MS_MAX),
    "x-expires": (1, TTL_MS_MAX),
    "x-consumer-timeout": (1, 2**63 - 1),
    "x-max-length": (0, 2**63 - 1),
    "x-max-length-bytes": (0, 2**63 - 1),
    "x-max-priority": (0, PRIORITY_MAX),
    "x-delivery-limit": (-(2**31), 2**31 - 1),
}
_POLICY_NUMBERS: Final = {"x-max-running": (0, 2**31 - 1), "x-max-running-per-key": (1, 2**31 - 1)}
_CHOICES: Final = {
    "x-overflow": ("drop-head", "reject-publish", "reject-publish-dlx"),
    STRATEGY: ("at-most-once", "at-least-once"),
    "x-queue-type": (*QUEUE_TYPES, STREAM),
    "x-single-active-consumer": (False, True),
}
_NAMES: Final = ("x-dead-letter-exchange", "x-dead-letter-routing-key")
QUEUE_ARGUMENTS: Final = frozenset((*_NUMBERS, *_CHOICES, *_NAMES))
"""The arguments that have an effect on a classic or quorum queue."""
STREAM_ARGUMENTS: Final = frozenset(("x-queue-type", *(f"x-{key}" for key in STREAM_KEYS)))
NOT_FOR_STREAMS: Final = (QUEUE_ARGUMENTS - STREAM_ARGUMENTS) | {
    *("x-queue-mode", "x-queue-version", "x-quorum-initial-group-size"),
    *("x-max-in-memory-length", "x-max-in-memory-bytes"),
}
FOREIGN_KEYS: Final = {
    "classic_queues": (
        "delivery-limit",
        "dead-letter-strategy",
        "target-group-size",
        "max-in-memory-length",
        "max-in-memory-bytes",
        *STREAM_ONLY_KEYS,
    ),
    "quorum_queues": ("queue-mode", "queue-master-locator", *STREAM_ONLY_KEYS),
    "streams": (
        *(name.removeprefix("x-") for name in NOT_FOR_STREAMS),
        *LIMIT_KEYS,
        "target-group-size",
        "queue-master-locator",
    ),
}
"""As in RabbitMQ, one such key keeps a whole policy from that type of queue."""


def is_policy_for(kind: str, apply_to: str, definition: Mapping[str, object]) -> bool:
    """Whether a policy can apply to "classic_queues", "quorum_queues", "streams" or "exchanges"."""
    if (kind in FOREIGN_KEYS and apply_to in ("all", "queues")) or kind == apply_to == "streams":
        return definition.keys().isdisjoint(FOREIGN_KEYS[kind])
    return apply_to in ("all", kind)


def default_type(of_vhost: str, *, durable: bool, auto_delete: bool, exclusive: bool = False) -> str:
    """The type of a queue that names none. The virtual host's default is only for those that can be quorum queues."""
    return of_vhost if durable and not (exclusive or auto_delete) else "classic"


def age_ms(value: object) -> int:
    """Parse an age such as `7D` into milliseconds; 0 if it is invalid."""
    match = re.fullmatch(r"([0-9]{1,19})([YMDhms])", value) if isinstance(value, str) else None
    return min(int(match[1]) * _AGE_SECONDS[match[2]] * 1000, 2**62) if match else 0


def meaningful(given: Mapping[str, object]) -> Table:
    """The arguments that have a meaning for their type of queue."""
    names = STREAM_ARGUMENTS if given.get("x-queue-type") == STREAM else QUEUE_ARGUMENTS
    return {name: value for name, value in given.items() if name in names}


def check_queue_arguments(given: Mapping[str, object]) -> Table:
    """Return the arguments that have an effect. Others are allowed, as in RabbitMQ. Raises ValueError."""
    if given.get("x-queue-type") == STREAM and (foreign := NOT_FOR_STREAMS.intersection(given)):
        raise ValueError(f"invalid arg {min(foreign)!r} for a stream: leave it out, or use a quorum queue")
    known = meaningful(given)
    for name, value in known.items():
        _check_value(name, value, f"arg {name!r}")
    if "x-dead-letter-routing-key" in known and "x-dead-letter-exchange" not in known:
        raise ValueError("x-dead-letter-routing-key needs x-dead-letter-exchange")
    return known


def check_exchange_arguments(kind: str, given: Mapping[str, object]) -> Table:
    """Check the type too, and return the arguments that have a meaning for it. Raises ValueError."""
    if kind not in EXCHANGE_TYPES:
        raise ValueError(f"unknown exchange type {kind!r:.60}: use {', '.join(EXCHANGE_TYPES)}")
    names, routing = [ALTERNATE], given.get("x-delayed-type") if kind == DELAYED else kind
    if routing not in ROUTING_TYPES:
        raise ValueError(f"invalid arg 'x-delayed-type': {DELAYED} needs one of {', '.join(ROUTING_TYPES)}")
    if kind == DELAYED:
        names.append("x-delayed-type")
    if routing == HASH:
        names += ["hash-header", "hash-property"]
    known = {name: given[name] for name in names if given.get(name) is not None}
    for name, value in known.items():
        _check_value(name, value, f"arg {name!r}")
    if "hash-header" in known and "hash-property" in known:
        raise ValueError("hash-header and hash-property exclude each other: give one of them")
    if "hash-property" in known and known["hash-property"] not in HASH_PROPERTIES:
        raise ValueError(f"invalid arg 'hash-property': use {', '.join(HASH_PROPERTIES)}")
    return known


def weight_of(binding_key: bytes) -> int:
    """The weight of a binding in a consistent-hash exchange; 0 if the key is not a valid weight."""
    return int(binding_key) if binding_key.isdigit() and int(binding_key) <= WEIGHT_MAX else 0


def check_binding(kind: str, key: bytes, arguments: Mapping[str, object]) -> None:
    """Raise ValueError unless an exchange that routes in this way takes the binding."""
    mode = arguments.get("x-match", "all")
    if kind == HASH and not weight_of(key):
        raise ValueError(f"the binding key of an {HASH} exchange is a weight: give an integer from 1 to {WEIGHT_MAX}")
    if kind == "headers" and mode not in HEADER_MATCHES:
        raise ValueError(f"invalid x-match {mode!r:.60}: use {', '.join(HEADER_MATCHES)}")


def check_policy_definition(definition: Mapping[str, object]) -> None:
    """Raise ValueError unless a policy can have these keys and values."""
    keys = ", ".join((*QUEUE_KEYS, "max-age", *LIMIT_KEYS, ALTERNATE))
    if not definition:
        raise ValueError(f"the policy's definition is empty: give some of {keys}")
    for key, value in definition.items():
        if key not in POLICY_KEYS:
            fix = "leave it out, since queues are always replicated" if key.startswith("ha-") else f"use {keys}"
            raise ValueError(f"{key!r:.60} is not a policy key: {fix}")
        if key not in IGNORED_KEYS:
            _check_value(key if key == ALTERNATE else f"x-{key}", value, f"policy key {key!r}")
    if "max-running-per-key" in definition and "fair-by" not in definition:
        raise ValueError('max-running-per-key needs a fair queue: add "fair-by": "key"')


def _check_value(name: str, value: object, what: str) -> None:
    if name == "x-rate":
        valid, wanted = per_second(value) > 0, RATE_FORM
    elif name == "x-max-age":
        valid, wanted = age_ms(value) > 0, AGE_FORM
    elif name == "x-fair-by":
        valid = value == "key"
        wanted = '"key"'
    elif bounds := _NUMBERS.get(name) or _POLICY_NUMBERS.get(name):
        low, high = bounds
        valid, wanted = type(value) is int and low <= value <= high, f"an integer from {low} to {high}"
    elif name in _CHOICES:
        valid = isinstance(value, str | bool) and value in _CHOICES[name]
        wanted = " or ".join(map(str, _CHOICES[name]))
    else:
        valid = isinstance(value, str) and (name in _NAMES or value.isprintable()) and len(to_bytes(value)) <= 255
        wanted = "a name of at most 255 bytes"
    if not valid:
        raise ValueError(f"invalid {what}: {value!r:.60} is not {wanted}")
