"""Queue settings and descriptions as Python programs see them, and their conversion to and from the wire."""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, Final, Literal, TypedDict, cast

from quorumlog.common.numbers import parse_positive_duration, parse_positive_period, parse_whole
from quorumlog.common.queues.rates import RATE_FORM, per_second
from quorumlog.common.units import parse_size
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


type Stored = int | str | Sequence[str] | None
"""The value of a field of `QueuePolicy`. None leaves the field unset."""


@dataclass(frozen=True, slots=True)
class Kind:
    """How a setting's value is written as text, checked and stored."""

    form: str
    """The text's form, for help, such as "DURATION"."""
    parse: Callable[[str], object]
    """Turns text into the value that programs pass. Raises ValueError with a message for the user."""
    store: Callable[[str, Any], Any]
    """Takes the setting's name and such a value. Returns a `Stored`, or a tuple with one for each of several fields.
    Raises InvalidRequest."""
    load: Callable[..., object] = lambda stored: stored
    """Takes what the fields hold, and returns the value as a `QueueInfo` has it."""
    stored_none: Stored = None
    """What is stored for None, where the setting allows that."""
    choices: tuple[str, ...] = ()
    """All valid texts, if there are only a few."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """A row of `SETTINGS`."""

    name: str
    """In `queues.create`, `QueueChanges`, `QueueInfo` and JSON. The flag has it with hyphens."""
    fields: tuple[str, ...]
    """Where `QueuePolicy` keeps it."""
    kind: Kind
    allows_none: bool = False
    """Whether None, written `none`, turns it off."""
    default: str = "none"
    """What a new queue gets, as text."""
    help: str
    label: str
    """Its name in the console's list of settings."""
    prompt: str = ""
    """Its name in the console's forms, if that is not `label`."""
    needs: str | None = None
    """It applies only to a queue whose `QueueInfo` has this attribute set."""

    def parse(self, text: str) -> object:
        """Return the value that a flag or a form's field stands for. Raises ValueError."""
        return None if self.allows_none and text.lower() == "none" else self.kind.parse(text)

    def store(self, value: object) -> dict[str, Stored]:
        """Return the fields of a policy with this value. Raises InvalidRequest."""
        if value is None and self.allows_none:
            return dict.fromkeys(self.fields, self.kind.stored_none)
        stored = self.kind.store(self.name, value)
        return dict(zip(self.fields, stored if len(self.fields) > 1 else [stored], strict=True))

    def load(self, policy: pb.QueuePolicy) -> Any:
        """Return its value in a policy."""
        if self.allows_none and self.kind.stored_none is None and not policy.HasField(cast("Any", self.fields[0])):
            return None
        return self.kind.load(*(getattr(policy, name) for name in self.fields))


def _parse_backoff(text: str) -> tuple[str, str]:
    first, _, longest = text.partition(",")
    return first, longest or first


def _store_backoff(name: str, backoff: Backoff) -> tuple[int, int]:
    bounds: Sequence[Duration] = backoff if isinstance(backoff, tuple | list) else (backoff, backoff)
    if len(bounds) != 2:
        raise InvalidRequest(f"{name}={backoff!r} is not possible", hint="give a duration, or (first, longest)")
    return _ms(name, bounds[0]), _ms(name, bounds[1])


def _parse_queue(text: str) -> str:
    if not text:  # as from a variable that is not set
        raise ValueError("the name is empty: write none to drop dead letters")
    return text


def _store_queue(_: str, target: str | bool) -> str | None:
    if target is True:  # the node chooses the name
        return None
    return queue_name(target) if target else ""


def _store_count(name: str, count: int) -> int:
    if isinstance(count, bool):
        raise InvalidRequest(f"{name}={count} is not possible", hint="use a number: 0 pauses, None is unlimited")
    return require_whole_number(name, count, COUNT_MAX)


def _store_rate(name: str, rate: str) -> str:
    if not per_second(rate):
        raise InvalidRequest(
            f"{name}={rate!r} is not possible", hint=f"use {RATE_FORM}; to pause, set max_running to 0"
        )
    return rate


def _parse_switch(text: str) -> bool:
    if text.lower() not in ("true", "false", "none"):
        raise ValueError(f"{text!r} is neither true nor false")
    return text.lower() == "true"


def _store_switch(name: str, is_on: bool | None) -> bool:
    if is_on not in (True, False, None):
        raise InvalidRequest(f"{name}={is_on!r} is not possible", hint="use True or False")
    return bool(is_on)


def _store_tags(name: str, tags: Sequence[str]) -> list[str]:
    return [require_text(name, tag, "give strings") for tag in ([tags] if isinstance(tags, str) else tags or ())]


_OVERFLOWS: Final = ("reject", "drop-head")

DURATION: Final = Kind("DURATION", parse_positive_duration, _ms, lambda ms: ms / 1000)
PERIOD: Final = Kind(
    "PERIOD", parse_positive_period, lambda name, period: _ms(name, period_seconds(name, period)), DURATION.load
)
BACKOFF: Final = Kind(
    "FIRST[,LONGEST]", _parse_backoff, _store_backoff, lambda first, longest: (first / 1000, longest / 1000)
)
COUNT: Final = Kind("N", partial(parse_whole, least=0), _store_count)
POSITIVE: Final = Kind("N", partial(parse_whole, least=1), positive)
ATTEMPTS: Final = replace(POSITIVE, load=lambda count: count or None, stored_none=0)
SIZE: Final = Kind("SIZE", parse_size, lambda name, size: positive(name, size_bytes(name, size), 1 << 62))
RATE: Final = Kind("N/s|N/m|N/h", str, _store_rate, lambda rate: rate or None, stored_none="")
QUEUE: Final = Kind("QUEUE", _parse_queue, _store_queue, lambda name: name or None, stored_none="")
TAGS: Final = Kind("TAG,...", lambda text: [tag.strip() for tag in text.split(",")], _store_tags, tuple, stored_none=())
SWITCH: Final = Kind("", _parse_switch, _store_switch, choices=("false", "true"))
OVERFLOW: Final = Kind(
    "",
    str,
    lambda name, overflow: require_one_of(name, overflow, _OVERFLOWS) == "drop-head",
    lambda drops_head: "drop-head" if drops_head else "reject",
    choices=_OVERFLOWS,
)

SETTINGS: Final = (
    Setting(
        name="lease",
        fields=("lease_ms",),
        kind=DURATION,
        default="30s",
        help="how long a silent worker keeps its jobs (default 30s)",
        label="Lease (not for AMQP or MQTT)",
        prompt="Lease",
    ),
    Setting(
        name="max_attempts",
        fields=("max_attempts",),
        kind=ATTEMPTS,
        allows_none=True,
        default="8",
        help="deliveries before a message is dead-lettered (default 8)",
        label="Attempts",
    ),
    Setting(
        name="backoff",
        fields=("backoff_min_ms", "backoff_max_ms"),
        kind=BACKOFF,
        default="1s,10m",
        help="wait after a failure, doubling up to LONGEST (default 1s,10m)",
        label="Backoff (not for AMQP or MQTT)",
        prompt="Backoff: first, longest",
    ),
    Setting(
        name="dead_letters",
        fields=("dead_letters",),
        kind=QUEUE,
        allows_none=True,
        default="NAME.dead",
        help="where dead letters go; none drops them (default NAME.dead)",
        label="Dead letters",
        prompt="Dead-letter queue",
    ),
    Setting(
        name="ttl",
        fields=("ttl_ms",),
        kind=PERIOD,
        allows_none=True,
        help="dead-letter messages that have waited this long",
        label="Time to live",
    ),
    Setting(
        name="max_length",
        fields=("max_length",),
        kind=POSITIVE,
        allows_none=True,
        help="how many messages may wait in each partition",
        label="Maximum length",
    ),
    Setting(
        name="max_bytes",
        fields=("max_bytes",),
        kind=SIZE,
        allows_none=True,
        help="how large their values may be together",
        label="Maximum size",
    ),
    Setting(
        name="overflow",
        fields=("drop_head",),
        kind=OVERFLOW,
        default="reject",
        help="at a limit: fail the send (default), or dead-letter the oldest",
        label="Overflow",
        prompt="When full",
    ),
    Setting(
        name="tags",
        fields=("tags",),
        kind=TAGS,
        allows_none=True,
        help="only records with one of these tags; waiting messages with other tags are skipped",
        label="Tags",
        prompt="If attached: only these tags, separated by commas",
        needs="attached",
    ),
    Setting(
        name="rate",
        fields=("rate",),
        kind=RATE,
        allows_none=True,
        help="the most deliveries to all workers together",
        label="Rate",
        prompt="Rate, such as 10/s",
    ),
    Setting(
        name="max_running",
        fields=("max_running",),
        kind=COUNT,
        allows_none=True,
        help="the most jobs that all workers together hold; 0 pauses",
        label="Maximum running",
        prompt="Maximum running; 0 pauses",
    ),
    Setting(
        name="coalesce",
        fields=("coalesce",),
        kind=SWITCH,
        default="false",
        help="if ordered by key: an ack also settles the key's messages that arrived before that delivery",
        label="Coalesces",
        prompt="If ordered by key: coalesce its messages",
        needs="ordered_by",
    ),
)
"""Every setting of `QueueChanges`. The command's flags, and the console's parameters and forms, are made from it."""
SETTING_NAMES: Final = tuple(setting.name for setting in SETTINGS)


def to_policy(changes: QueueChanges) -> tuple[pb.QueuePolicy, list[str]]:
    """Return a policy with these settings, and the names of the policy fields they change. Raises InvalidRequest."""
    given: Mapping[str, object] = changes
    if unknown := sorted(given.keys() - SETTING_NAMES):
        raise InvalidRequest(f"{unknown[0]} cannot be altered", hint=f"these can: {', '.join(SETTING_NAMES)}")
    fields: dict[str, Stored] = {}
    for setting in SETTINGS:
        if setting.name in given:
            fields |= setting.store(given[setting.name])
    return pb.QueuePolicy(**fields), list(fields)  # type: ignore[arg-type] # each has the type of its field


def info_of(queue: pb.Queue) -> QueueInfo:
    """Return the settings of a queue."""
    policy = queue.policy
    return QueueInfo(
        name=queue.name,
        topic=queue.topic,
        attached=not queue.owns_topic,
        priorities=policy.max_priority,
        ordered_by="key" if policy.ordered_by_key else None,
        follow_retention=policy.follows_retention,
        group=queue.group or None,
        owner=queue.maker or None,
        **{setting.name: setting.load(policy) for setting in SETTINGS},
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
