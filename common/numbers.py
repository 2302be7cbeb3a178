"""Parses the numbers that users write. Each function raises ValueError with a message for them."""

from datetime import timedelta

from quorumlog.common.units import parse_duration, parse_period


def parse_whole(text: str, least: int, end: int | None = None) -> int:
    """Return a whole number from `least` up to, but not including, `end`."""
    try:
        value = int(text)
    except ValueError:
        value = least - 1
    if value < least:
        raise ValueError(f"{text!r} is not a whole number of at least {least}")
    if end is not None and value >= end:
        raise ValueError(f"{text!r} is not a whole number below {end}")
    return value


def parse_positive_duration(text: str) -> float:
    """Return a duration above 0, in seconds: `90`, `250ms`, `1h30m`."""
    if not (seconds := parse_duration(text)):
        raise ValueError(f"{text!r} is not a duration above 0")
    return seconds


def parse_positive_period(text: str) -> timedelta:
    """Return a period above 0, after which something is deleted, as the client's calls take it: `30d`, `90min`."""
    try:
        period = timedelta(seconds=parse_period(text))
    except OverflowError:
        raise ValueError(f"{text!r} is too long") from None
    if not period:
        raise ValueError(f"{text!r} is not a duration above 0")
    return period
