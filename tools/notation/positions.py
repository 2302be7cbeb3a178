"""Positions in a log as users write them."""

import contextlib
import re
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from quorumlog.common.numbers import parse_positive_duration, parse_whole
from quorumlog.common.units import parse_period
from quorumlog.core.consumer.positions import Where
from quorumlog.util.clock import wall_seconds

_DATE = re.compile(r"(\d{8}|\d{4}-\d\d-\d\d|\d{4}-?W\d\d(-?\d)?)([Tt _].+)?")
# As Unix times these digits would all fall in 1970, which is never what was meant.
_YEAR_OR_MONTH = re.compile(r"(19|20)\d\d(\.?\d\d)?")


@dataclass(frozen=True, slots=True)
class Position:
    """A position in a log as the user wrote it: exactly one of the three is given. `time` is seconds since 1970-01-01
    UTC."""

    word: Literal["earliest", "latest"] | None = None
    offset: int | None = None
    time: float | None = None

    @property
    def reaches_back(self) -> bool:
        """Whether it is the start or a time, and so may lie before what the cluster has."""
        return self.word == "earliest" or self.time is not None


def parse_position(text: str, now: float | None = None) -> Position:
    """Return the position that `start`, `end`, an offset or `@TIME` names; TIME is Unix time, ISO 8601, `now`, or
    a time ago such as `-1h`. Those count from `now`, by default the present. Raises ValueError."""
    if text in ("start", "earliest", "beginning"):
        return Position(word="earliest")
    if text in ("end", "latest"):
        return Position(word="latest")
    if text.startswith("@"):
        return Position(time=parse_time(text[1:], now))
    if text.isdecimal():
        return Position(offset=parse_whole(text, 0, 1 << 63))
    raise ValueError(f"{text!r} is not start, end, an offset or @TIME")


def parse_deletion_position(text: str) -> Position:
    """Like `parse_position`, for a position before which records are deleted: a time ago is a period."""
    if text.startswith("@-"):
        parse_period(text.removeprefix("@-"))
    return parse_position(text)


def parse_time(text: str, now: float | None = None) -> float:
    """Return the Unix time that the TIME of a position names. Raises ValueError."""
    now = wall_seconds() if now is None else now
    if text == "now":
        return now
    if text.startswith("-"):
        return max(0.0, now - parse_positive_duration(text[1:]))
    with contextlib.suppress(ValueError, OverflowError):
        if _DATE.fullmatch(text):
            return datetime.fromisoformat(text).timestamp()
        if not _YEAR_OR_MONTH.fullmatch(text) and 0 <= float(text) < 1e11:
            return float(text)
    raise ValueError(
        f"'@{text}' is not a time: write @-1h, @2026-01-31, @2026-01-31T12:00:00Z, "
        "or Unix time in seconds (not milliseconds)"
    )


def stop_for(until: Position) -> Where | int | None:
    """Return a consumer's `stop` for a position."""
    return until.offset if until.offset is not None else until.word or until.time


def lookup_for(to: Position) -> Where:
    """Return what to look up for a position. For an offset that is the start of the log, to check its range."""
    return to.word or (to.time if to.time is not None else "earliest")
