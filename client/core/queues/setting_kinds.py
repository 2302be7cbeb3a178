"""The kinds of values that the settings of a queue have."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from quorumlog.common.numbers import parse_positive_duration, parse_positive_period, parse_whole
from quorumlog.common.queues.rates import RATE_FORM, per_second
from quorumlog.common.units import parse_size
from quorumlog.core.arguments import (
    COUNT_MAX,
    require_one_of,
    require_positive,
    require_queue_name,
    require_text,
    require_whole_number,
)
from quorumlog.errors import InvalidRequest
from quorumlog.util.durations import Duration, period_seconds, seconds, size_bytes

Backoff = Duration | tuple[Duration, Duration]
SECONDS_MAX = 100 * 365 * 24 * 3600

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


def _ms(name: str, given: Duration | None) -> int:
    if given is None:
        raise InvalidRequest(f"{name}=None is not possible", hint="give a duration, or leave it out for the default")
    if (value := seconds(name, given)) > SECONDS_MAX:
        raise InvalidRequest(f"{name}={given!r} is too long", hint="give a shorter time")
    return math.ceil(round(value * 1000, 6))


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
    return require_queue_name(target) if target else ""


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
POSITIVE: Final = Kind("N", partial(parse_whole, least=1), require_positive)
LIMIT: Final = replace(POSITIVE, load=lambda count: count or None, stored_none=0)
SIZE: Final = Kind("SIZE", parse_size, lambda name, size: require_positive(name, size_bytes(name, size), 1 << 62))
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
BY_KEY: Final = Kind(
    "",
    str,
    lambda name, by: bool(require_one_of(name, by, ("key",))),
    lambda is_by_key: "key" if is_by_key else None,
    stored_none=False,
    choices=("none", "key"),
)
