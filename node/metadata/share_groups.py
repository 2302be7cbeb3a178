"""The configs of share groups, and the decisions of the leader of `__cluster` about their queues.

A group of `Consume` streams is a share group too. Only the policy of its queues differs from Kafka's.
"""

import re
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from quorumlog.node.metadata import queues
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ChangeQueues, GroupConfigs, ShareGroupRequest
from quorumlog.proto.names import EARLIEST_LOCAL, NameInvalid, check_queue_name, group_queue_name

SHARE: Final = "share"
OFFSET_RESET: Final = "share.auto.offset.reset"
LOCK_MS: Final = "share.record.lock.duration.ms"
DELIVERY_LIMIT: Final = "share.delivery.count.limit"
SESSION_MS: Final = "share.session.timeout.ms"
HEARTBEAT_MS: Final = "share.heartbeat.interval.ms"
RENEWALS: Final = "share.renew.acknowledge.enable"
DEAD_LETTERS: Final = "errors.deadletterqueue.topic.name"

_POLICY_FIELDS: Final = {LOCK_MS: "lease_ms", DELIVERY_LIMIT: "max_attempts", DEAD_LETTERS: "dead_letters"}
_STREAM_POLICY: Final = pb.QueuePolicy(follows_retention=True, ordered_by_key=True, max_attempts=0, dead_letters="")
_BY_DURATION: Final = re.compile(
    r"by_duration:(?i:P(?=.)(?:(\d{1,9})D)?(?:T(?=.)(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,12}(?:\.\d{0,9})?)S)?)?)",
    re.ASCII,
)


class _GroupConfig(NamedTuple):
    default: str
    accepts: Callable[[str], object]
    allowed: str


def _number(default: int, low: int, high: int) -> _GroupConfig:
    return _GroupConfig(
        str(default), lambda text: re.fullmatch(r"[0-9]{1,10}", text) and low <= int(text) <= high, f"{low} to {high}"
    )


def _choice(*values: str) -> _GroupConfig:
    return _GroupConfig(values[0], lambda text: text.lower() in values, " or ".join(values))


def _is_name_or_empty(text: str) -> bool:
    try:
        check_queue_name(text)
    except NameInvalid:
        return not text
    return True


CONFIGS: Final = {
    OFFSET_RESET: _GroupConfig(
        "latest",
        lambda text: text in ("latest", "earliest", EARLIEST_LOCAL) or _BY_DURATION.fullmatch(text),
        "latest, earliest, earliest-local or a duration such as by_duration:PT12H",
    ),
    LOCK_MS: _number(30_000, 15_000, 60_000),
    DELIVERY_LIMIT: _number(5, 2, 10),
    SESSION_MS: _number(45_000, 45_000, 60_000),
    HEARTBEAT_MS: _number(5000, 5000, 15_000),
    RENEWALS: _choice("true", "false"),
    DEAD_LETTERS: _GroupConfig("", _is_name_or_empty, "a topic name that does not begin with __"),
}
"""The supported share group configs, with the defaults and bounds of a Kafka broker."""
WITHOUT_EFFECT: Final = {
    "share.isolation.level": _choice("read_uncommitted", "read_committed"),
    "share.partition.max.record.locks": _number(2000, 100, 4000),
    "share.assignment.interval.ms": _number(1000, 0, 15_000),
    "share.assignor.offload.enable": _choice("true", "false"),
    "errors.deadletterqueue.copy.record.enable": _choice("false", "true"),
}
ALL_CONFIGS: Final = CONFIGS | WITHOUT_EFFECT


def config_of(catalogue: CatalogueState, group: str, name: str) -> str:
    """Return the share group's value for the config `name`, or the default if it has not set one."""
    stored = catalogue.group_configs.get(group)
    return _value(stored.values if stored else {}, name)


def _value(values: Mapping[str, str], name: str) -> str:
    return values.get(name, CONFIGS[name].default)


def start_position(reset: str, now_ms: int) -> pb.ListOffsetsPartition | None:
    """Return the offset query that finds where a group starts in a partition, given its OFFSET_RESET value.

    None means that it starts at the first record.
    """
    if (duration := _BY_DURATION.fullmatch(reset)) is None:
        return pb.ListOffsetsPartition(latest=True, isolation=pb.READ_COMMITTED) if reset == "latest" else None
    seconds = sum(float(one or 0) * unit for one, unit in zip(duration.groups(), (86_400, 3600, 60, 1), strict=True))
    start_ms = max(0, now_ms - round(seconds * 1000))
    return pb.ListOffsetsPartition(timestamp_ms=start_ms, isolation=pb.READ_COMMITTED)


def queue_of(catalogue: CatalogueState, group: str, topic_id: bytes) -> pb.Queue | None:
    """The queue through which a share group reads a topic."""
    return next((one for one in catalogue.queues_of(topic_id) if one.group == group and one.group_type == SHARE), None)


def all_queues(catalogue: CatalogueState, group: str, group_type: str = SHARE) -> list[pb.Queue]:
    """The queues of a share group, or of a group of another type."""
    return [one for one in catalogue.queues.values() if one.group == group and one.group_type == group_type]


def rivals(catalogue: CatalogueState, request: ShareGroupRequest, refusal: pb.Error) -> list[pb.Queue]:
    """The queues of other groups on the topic whose deletion may lift the limit that has refused a new one."""
    following = [queue for queue in catalogue.queues_of(request.topic_id) if queue.policy.follows_retention]
    others = [queue for queue in following if queue.group_type == SHARE and queue.group != request.group]
    if refusal.code not in (pb.INVALID_CONFIG, pb.LIMIT_EXCEEDED) or request.replaces:
        return []
    if refusal.code == pb.LIMIT_EXCEEDED or len(following) >= queues.QUEUES_PER_TOPIC_MAX:
        return others
    own_count = sum(queue.creator == request.creator for queue in following) if request.creator else 0
    return (
        [one for one in others if one.creator == request.creator] if own_count >= queues.QUEUES_PER_READER_MAX else []
    )


def is_for_streams(catalogue: CatalogueState, group: str) -> bool:
    """Whether `Consume` has created a share group's queues."""
    return any(queue.policy.ordered_by_key for queue in all_queues(catalogue, group))


def check_configs(catalogue: CatalogueState, request: ShareGroupRequest) -> pb.Error | None:
    """Return the error for an invalid change of a share group's configs, or None."""
    if not 0 < len(request.group) <= queues.GROUP_CHARACTERS_MAX:
        hint = f"use 1 to {queues.GROUP_CHARACTERS_MAX} characters"
        return make_error(pb.INVALID_REQUEST, "the group id is empty or too long", hint=hint)
    for name, value in sorted(request.set.items()):
        if (config := ALL_CONFIGS.get(name)) is None:
            hint = f"these can: {', '.join(ALL_CONFIGS)}"
            return make_error(pb.INVALID_CONFIG, f"group config {name[:100]!r} cannot be set", hint=hint)
        if not config.accepts(value):
            return make_error(pb.INVALID_CONFIG, f"{name} cannot be {value[:100]!r}", hint=f"use {config.allowed}")
    if request.set and request.group not in catalogue.group_configs:
        return catalogue.quotas.refuse_count("groups", len(catalogue.group_configs))
    return None


def decide(catalogue: CatalogueState, request: ShareGroupRequest, place: queues.PlaceTopic) -> queues.Decision:
    """Return the metadata change that carries out `request`, or an error.

    A request with a `topic_id` sets the share group's start offsets in that topic, by creating or replacing its queue.
    Any other request changes the share group's configs.
    """
    if (error := check_configs(catalogue, request)) is not None:
        return error
    return _start(catalogue, request, place) if request.topic_id else _configure(catalogue, request, place)


def _start(catalogue: CatalogueState, request: ShareGroupRequest, place: queues.PlaceTopic) -> queues.Decision:
    if (topic := catalogue.topic_by_id(request.topic_id)) is None:
        return make_error(pb.UNKNOWN_TOPIC, "the topic was deleted meanwhile")
    if (current := queue_of(catalogue, request.group, topic.topic_id)) is not None:
        change = ChangeQueues(catalogue_version=catalogue.catalogue_version)
        if current.queue_id == request.replaces:  # otherwise this request has been sent before
            change.put.append(current)
            change.put[0].queue_id = catalogue.catalogue_version + 1
            change.put[0].start_offsets[:] = request.start_offsets
        return change
    configs = catalogue.group_configs.get(request.group, GroupConfigs())
    create = pb.CreateQueueRequest(
        name=group_queue_name(SHARE, request.group, topic.name),
        topic=topic.name,
        group=request.group,
        group_type=SHARE,
        start_offsets=request.start_offsets,
        policy=_STREAM_POLICY if request.for_streams else _policy(catalogue, configs, topic.topic_id),
        maker="" if request.for_streams else configs.maker,
        creator=request.creator,
    )
    decision = queues.create_queue(catalogue, create, place)
    if isinstance(decision, ChangeQueues):
        decision.put[0].temporary = request.temporary
    return decision


def _configure(catalogue: CatalogueState, request: ShareGroupRequest, place: queues.PlaceTopic) -> queues.Decision:
    old = catalogue.group_configs.get(request.group, GroupConfigs())
    named = {*request.set, *request.reset}
    values = {name: value for name, value in old.values.items() if name not in named} | dict(request.set)
    new = GroupConfigs(group=request.group, values=values, maker=request.maker if DEAD_LETTERS in named else old.maker)
    change = ChangeQueues(catalogue_version=catalogue.catalogue_version, group_configs=[new])
    # Update only the settings that this request changes, to keep those made with `quorumlog queue alter`.
    fields = [field for name, field in _POLICY_FIELDS.items() if name in named and name in {*values, *old.values}]
    for queue in all_queues(catalogue, request.group) if fields else ():
        policy = _policy(catalogue, new, queue.topic_id)
        alter = pb.AlterQueueRequest(name=queue.name, policy=policy, fields=fields, maker=new.maker)
        if isinstance(altered := queues.alter_queue(catalogue, alter, place), pb.Error):
            return altered
        if altered.topics:
            return queues.no_queue(catalogue, altered.topics[0].name)
        # Kafka's empty config is the default, and no choice to drop.
        altered.put[0].drops_exhausted &= queue.drops_exhausted
        change.put.extend(altered.put)
    return change


def _policy(catalogue: CatalogueState, configs: GroupConfigs, topic_id: bytes) -> pb.QueuePolicy:
    dead_letters = _value(configs.values, DEAD_LETTERS)
    target = catalogue.queues.get(dead_letters)
    return pb.QueuePolicy(
        follows_retention=True,
        lease_ms=int(_value(configs.values, LOCK_MS)),
        max_attempts=int(_value(configs.values, DELIVERY_LIMIT)),
        backoff_min_ms=0,
        dead_letters="" if target is not None and target.topic_id == topic_id else dead_letters,
    )
