"""Names of topics and groups. The rules are Kafka's, so a name is also good there, in a path and in a metric."""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Final

NAME_CHARACTERS_MAX: Final = 249
DEAD_SUFFIX: Final = ".dead"
INTERNAL_PREFIX: Final = "__"
EARLIEST_LOCAL: Final = "earliest-local"
"""The start of a queue or share group at the cluster's oldest record, even if an archive has older ones."""
ROCKETMQ_GROUP: Final = "rocketmq"
"""The `group_type` of a RocketMQ group's queues, and the `state` in its description."""
"""Queue names cannot have this prefix. Users' topics can."""
MQTT_MESSAGES: Final = "mqtt"
MQTT_RETAINED: Final = "mqtt.retained"
MQTT_MARK: Final = "mqtt.enable"
"""The topic config that tells MQTT's two topics from others that only have their names."""
SCHEMAS_TOPIC: Final = "quorumlog.schemas"
"""The schema registry's log."""
SCHEMAS_CONFIGS: Final = {"retention.ms": "-1", "max.message.bytes": str(8 << 20)}
"""What that topic is created with."""
SCHEMAS_DELETABLE: Final = "schemas.deletable"
"""The topic config without which that topic cannot be deleted."""
SCHEMAS_FIRST_ID: Final = "schemas.first.id"
"""The topic config with the id that an empty registry gives out first."""
_INTERNAL_TOPICS: Final = ("__cluster", "__groups", "__transactions")

_ALLOWED: Final = re.compile(r"[a-zA-Z0-9._-]+")
_NOT_ALLOWED: Final = re.compile(r"[^a-zA-Z0-9._-]")


class NameInvalid(ValueError):
    """A name breaks the rules: `message` names it and what is wrong, `hint` the fix."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


def serves_mqtt(topic: str, configs: Mapping[str, str]) -> bool:
    return topic in (MQTT_MESSAGES, MQTT_RETAINED) and configs.get(MQTT_MARK) == "true"


def is_internal(topic: str) -> bool:
    """True for topics of the cluster itself."""
    return topic in _INTERNAL_TOPICS


def internal_last(partitions: Iterable[str]) -> list[str]:
    """Order texts such as `orders partition 0` so that users' topics come first."""
    return sorted(partitions, key=lambda text: is_internal(text.partition(" ")[0]))


def check_topic_name(name: str) -> None:
    """Raise NameInvalid unless a user may create a topic called `name`."""
    check_name("topic", name)
    if is_internal(name):
        raise NameInvalid(f"topic name {name!r} is reserved for an internal topic", f"use {name.lstrip('_')}")


def check_queue_name(name: str) -> None:
    """Raise NameInvalid unless a queue may be stored as `name`. AMQP queues with other names get a derived one."""
    check_name("queue", name)
    if name.startswith(INTERNAL_PREFIX):
        message = f"queue name {name!r} begins with {INTERNAL_PREFIX!r}, which is reserved"
        raise NameInvalid(message, f"use {name.lstrip('_') or 'another name'}")


def check_group_name(name: str) -> None:
    """Raise NameInvalid unless a consumer group may be called `name`."""
    check_name("group", name)


def check_name(what: str, name: str) -> None:
    """Raise NameInvalid unless `name` follows the rules; `what` is the kind of thing that it names."""
    if not name:
        raise NameInvalid(f"the {what} name is empty", f"give the {what} a name")
    if len(name) > NAME_CHARACTERS_MAX:
        raise NameInvalid(
            f"{what} name {name[:20]!r}... has {len(name)} characters",
            f"use at most {NAME_CHARACTERS_MAX}",
        )
    if not _ALLOWED.fullmatch(name):
        wrong = "".join(sorted(set(_NOT_ALLOWED.findall(name))))
        raise NameInvalid(f"{what} name {name!r} contains {wrong!r}", "use only a-z A-Z 0-9 . _ -")
    if name in (".", ".."):
        raise NameInvalid(f"{what} name {name!r} is reserved", "use a longer name")


def stored_name(vhost: str, name: str) -> str:
    """The name of the queue and topic that hold an AMQP queue's messages."""
    if vhost == "/":
        with suppress(NameInvalid):
            check_queue_name(name)
            return name
    readable = _NOT_ALLOWED.sub("_", name if vhost == "/" else f"{vhost}.{name}")
    return f"amqp.{readable[:200]}-{sha256(f'{len(vhost)}:{vhost}{name}'.encode()).hexdigest()[:16]}"


def group_queue_name(group_type: str, group: str, topic: str) -> str:
    """The name of the queue through which a group reads a topic. A group's id may contain any character."""
    readable = _NOT_ALLOWED.sub("_", f"{group[:100]}.{topic[:100]}").lstrip("_-")
    return f"{readable}-{sha256(f'{group_type}:{topic}:{group}'.encode()).hexdigest()[:16]}"
