"""Queue settings and descriptions as Python programs see them, and their conversion to and from the wire."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Literal, TypedDict

from quorumlog.common.queues.rates import RATE_FORM, per_second
from quorumlog.core.arguments import require_one_of, require_text, require_whole_number
from quorumlog.errors import InvalidRequest
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import NAME_CHARACTERS_MAX
from quorumlog.util.durations import Duration, Period, Size, period_seconds, seconds, size_bytes

Overflow = Literal["reject", "drop-head"]
Backoff = Duration | tuple[Duration, Duration]
COUNT_MAX = (1 << 31) - 1
SECONDS_MAX = 100 * 365 * 24 * 3600


class QueueChanges(TypedDict, total=False):
    """The settings that `queues.alter` can change."""

    lease: Duration
    max_attempts: int | None
    backoff: Backoff
    dead_letters: str | bool | None
    ttl: Period | None
    max_length: int | None
    max_bytes: Size | None
    overflow: Overflow
    tags: Sequence[str] | None
    rate: str | None
    max_running: int | None
    coalesce: bool


@dataclass(frozen=True, slots=True)
class QueueInfo:
    """A queue and its settings, named as in `queues.create`. Times are in seconds."""

    name: str
    topic: str
    attached: bool
    lease: float
    max_attempts: int | None
    backoff: tuple[float, float]
    dead_letters: str | None
    ttl: float | None
    max_length: int | None
    max_bytes: int | None
    overflow: Overflow
    priorities: int
    tags: tuple[str, ...]
    ordered_by: Literal["key"] | None
    follow_retention: bool = field(default=False, kw_only=True)
    group: str | None = field(default=None, kw_only=True)
    """If the queue was created for a Kafka share group or a RocketMQ consumer group, that group's name."""
    rate: str | None = field(default=None, kw_only=True)
    max_running: int | None = field(default=None, kw_only=True)
    coalesce: bool = field(default=False, kw_only=True)
    owner: str | None = field(default=None, kw_only=True, compare=False, repr=False)
    """The user with whose permissions its dead letters are forwarded. Only callers that may list users are told."""


@dataclass(frozen=True, slots=True)
class QueueDescription(QueueInfo):
    """A queue with its counts over all partitions.

    - `delayed` messages are not due yet. `dead` ones are in the dead-letter queue or on their way. If queues share
      a dead-letter queue, `dead` includes the letters of them all.
    - `oldest_age` is the age of the oldest unsettled message, in seconds.
    - `totals` has these counts since the queue was created: acked, retried, rejected, max_attempts, expired, overflow,
      purged, redriven, coalesced, skipped and missed.
    - `problems` says what keeps messages from moving.
    - `missed` messages were removed from the topic before a queue with `follow_retention` had settled them.
    - `limited_by` is "paused" for a paused queue, and "rate" or "max_running" while that limit delays ready messages.
    """

    partitions: int
    ready: int
    leased: int
    delayed: int
    dead: int
    workers: int
    oldest_age: float
    totals: Mapping[str, int]
    problems: tuple[str, ...]
    missed: int = 0
    limited_by: str | None = None


def queue_name(name: str) -> str:
    """Return `name` if it is a string of valid length for a queue name. Otherwise raise InvalidRequest."""
    if not 0 < len(require_text("queue", name, "give its name")) <= NAME_CHARACTERS_MAX:
        raise InvalidRequest(f"{name[:40]!r} is not a queue name", hint=f"use 1 to {NAME_CHARACTERS_MAX} characters")
    return name


def positive(name: str, given: object, most: int = COUNT_MAX) -> int:
    """Return `given` if it is a whole number from 1 to `most`. Otherwise raise InvalidRequest."""
    if not isinstance(given, int) or not 1 <= given <= most:
        raise InvalidRequest(f"{name}={given!r} is not possible", hint=f"use a whole number from 1 to {most}")
    return given


def _ms(name: str, given: Duration | None) -> int:
    if given is None:
        raise InvalidRequest(f"{name}=None is not possible", hint="give a duration, or leave it out for the default")
    if (value := seconds(name, given)) > SECONDS_MAX:
        raise InvalidRequest(f"{name}={given!r} is too long", hint="give a shorter time")
    return math.ceil(round(value * 1000, 6))


def _delivery_limits(changes: QueueChanges) -> dict[str, int | str | None]:
    rate, running, coalesce = changes.get("rate"), changes.get("max_running"), changes.get("coalesce")
    if rate is not None and not per_second(rate):
        raise InvalidRequest(f"rate={rate!r} is not possible", hint=f"use {RATE_FORM}; to pause, set max_running to 0")
    if isinstance(running, bool):
        raise InvalidRequest(f"max_running={running} is not possible", hint="use a number: 0 pauses, None is unlimited")
    if coalesce not in (True, False, None):
        raise InvalidRequest(f"coalesce={coalesce!r} is not possible", hint="use True or False")
    running = None if running is None else require_whole_number("max_running", running, COUNT_MAX)
    fields = {"rate": rate, "max_running": running, "coalesce": bool(coalesce)}
    return {name: value for name, value in fields.items() if name in changes}


def to_policy(changes: QueueChanges) -> tuple[pb.QueuePolicy, list[str]]:
    """Return a policy with these settings, and the names of the policy fields they change. Raises InvalidRequest."""
    if unknown := sorted(changes.keys() - QueueChanges.__annotations__.keys()):
        raise InvalidRequest(
            f"{unknown[0]} cannot be altered", hint=f"these can: {', '.join(QueueChanges.__annotations__)}"
        )
    fields: dict[str, int | str | list[str] | None] = {**_delivery_limits(changes)}
    if "lease" in changes:
        fields["lease_ms"] = _ms("lease", changes["lease"])
    if "max_attempts" in changes:
        attempts = changes["max_attempts"]
        fields["max_attempts"] = 0 if attempts is None else positive("max_attempts", attempts)
    if "backoff" in changes:
        backoff = changes["backoff"]
        bounds: Sequence[Duration] = backoff if isinstance(backoff, tuple | list) else (backoff, backoff)
        if len(bounds) != 2:
            raise InvalidRequest(f"backoff={backoff!r} is not possible", hint="give a duration, or (first, longest)")
        fields["backoff_min_ms"], fields["backoff_max_ms"] = (_ms("backoff", bound) for bound in bounds)
    if "dead_letters" in changes:
        target = changes["dead_letters"]
        fields["dead_letters"] = None if target is True else queue_name(target) if target else ""
    if "ttl" in changes:
        fields["ttl_ms"] = None if (ttl := changes["ttl"]) is None else _ms("ttl", period_seconds("ttl", ttl))
    if "max_length" in changes:
        fields["max_length"] = None if (length := changes["max_length"]) is None else positive("max_length", length)
    if "max_bytes" in changes:
        size = changes["max_bytes"]
        fields["max_bytes"] = None if size is None else positive("max_bytes", size_bytes("max_bytes", size), 1 << 62)
    if "overflow" in changes:
        fields["drop_head"] = require_one_of("overflow", changes["overflow"], ("reject", "drop-head")) == "drop-head"
    if "tags" in changes:
        tags = changes["tags"]
        fields["tags"] = [
            require_text("tags", tag, "give strings") for tag in ([tags] if isinstance(tags, str) else tags or ())
        ]
    return pb.QueuePolicy(**fields), list(fields)  # type: ignore[arg-type] # each has the type of its field


def info_of(queue: pb.Queue) -> QueueInfo:
    """Return the settings of a queue."""
    policy = queue.policy
    return QueueInfo(
        name=queue.name,
        topic=queue.topic,
        attached=not queue.owns_topic,
        lease=policy.lease_ms / 1000,
        max_attempts=policy.max_attempts or None,
        backoff=(policy.backoff_min_ms / 1000, policy.backoff_max_ms / 1000),
        dead_letters=policy.dead_letters or None,
        ttl=policy.ttl_ms / 1000 if policy.HasField("ttl_ms") else None,
        max_length=policy.max_length if policy.HasField("max_length") else None,
        max_bytes=policy.max_bytes if policy.HasField("max_bytes") else None,
        overflow="drop-head" if policy.drop_head else "reject",
        priorities=policy.max_priority,
        tags=tuple(policy.tags),
        ordered_by="key" if policy.ordered_by_key else None,
        follow_retention=policy.follows_retention,
        group=queue.group or None,
        rate=policy.rate or None,
        max_running=policy.max_running if policy.HasField("max_running") else None,
        coalesce=policy.coalesce,
        owner=queue.maker or None,
    )


def description_of(queue: pb.Queue, stats: Sequence[pb.QueueStats], dead: Sequence[pb.QueueStats]) -> QueueDescription:
    """Describe a queue by combining its per-partition `stats` with those of its dead-letter queue (`dead`)."""
    return QueueDescription(
        **asdict(info_of(queue)),
        partitions=len(stats),
        ready=sum(one.ready for one in stats),
        leased=sum(one.leased for one in stats),
        delayed=sum(one.delayed for one in stats),
        dead=sum(one.dying for one in stats) + sum(one.ready + one.leased + one.delayed for one in dead),
        workers=max(one.workers for one in stats),
        oldest_age=max(one.oldest_age_ms for one in stats) / 1000,
        totals=dict(sorted(sum((Counter(one.totals) for one in stats), Counter[str]()).items())),
        problems=tuple(f"partition {one.source.partition}: {one.problem}" for one in stats if one.problem),
        missed=sum(one.totals.get("missed", 0) for one in stats),
        limited_by=next((one.limited_by for one in stats if one.limited_by), None),
    )
