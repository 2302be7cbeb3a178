"""Warns of the settings that `if_not_exists=True` has left unapplied."""

import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Any, cast

from quorumlog.common.units import UnitInvalid, parse_milliseconds, parse_size
from quorumlog.core.queues.settings import QueueChanges, QueueInfo, info_of, to_policy
from quorumlog.descriptions import TopicDescription
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.queues.rates import per_second

TOPIC_SETTINGS = ("partitions", "replicas", "configs")
_ANEW = "create it anew"


def without_units(configs: Mapping[str, str]) -> dict[str, str]:
    """Return configs as the cluster stores them."""
    stored = dict(configs)
    for name, value in configs.items():
        with suppress(UnitInvalid):
            stored[name] = str(parse_milliseconds(value) if name.endswith(".ms") else parse_size(value))
    return stored


def compare_topic(
    found: TopicDescription, partitions: int | None, replicas: int | None, configs: Mapping[str, str | int] | None
) -> None:
    """Warn of each given setting that the topic does not have."""
    subject, alter = f"topic {found.name}", "use quorumlog topic alter"
    if partitions is not None and partitions != (count := len(found.partitions)):
        _warn(subject, "partitions", count, partitions, alter if partitions > count else _ANEW)
    if replicas is not None and all(len(one.replicas) != replicas for one in found.partitions):
        _warn(subject, "replicas", len(found.partitions[0].replicas), replicas, "reassign its partitions")
    current = {one.name: one.value for one in found.config_entries} | dict(found.configs)
    for name, value in (configs or {}).items():
        if name not in current or _config_value(name, current[name]) != _config_value(name, str(value)):
            _warn(subject, name, current.get(name), str(value), alter)


def _config_value(name: str, text: str) -> object:
    with suppress(ValueError):
        return float(text if name.endswith(".ratio") else without_units({name: text})[name])
    return {part.strip() for part in text.split(",")}


def compare_queue(found: QueueInfo, given: Mapping[str, Any]) -> None:
    """Warn of each of these arguments of `queues.create` that differs from the queue's setting."""
    changes = {name: value for name, value in given.items() if name in QueueChanges.__annotations__}
    asked = info_of(pb.Queue(policy=to_policy(cast("QueueChanges", changes))[0]))
    for name, value in given.items():
        if name == "name" or not hasattr(found, name):
            continue
        current, wanted = getattr(found, name), getattr(asked, name) if name in changes else value
        if name == "dead_letters" and value is True:
            wanted = f"{found.name}.dead"
        elif name == "topic" and not found.attached:
            current = None
        if _queue_value(name, current) != _queue_value(name, wanted):
            _warn(
                f"queue {found.name}", name, current, wanted, "use quorumlog queue alter" if name in changes else _ANEW
            )


def _queue_value(name: str, value: Any) -> object:
    return set(value) if name == "tags" else per_second(value) if name == "rate" and value else value


@cache
def _warn(subject: str, setting: str, current: object, given: object, fix: str) -> None:
    message = "%s already exists with %s=%r, so %r was not applied (to change it, %s)"
    logging.getLogger("quorumlog").warning(message, subject, setting, current, given, fix)
