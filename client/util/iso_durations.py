"""A `timedelta` as ISO 8601 text, such as `P2DT0.5S`. pydantic uses the same format."""

import re
from datetime import timedelta

_FORMAT = re.compile(
    r"(-)?P(?!$)(?:(\d+)Y)?(?:(\d+)W)?(?:(\d+)D)?(?:T(?!$)(?:(\d+)H)?(?:(\d+)M)?(?:(\d+)(?:\.(\d+))?S)?)?", re.ASCII
)


def format_duration(value: timedelta) -> str:
    """Write days and seconds, exact to the microsecond."""
    size = abs(value)
    days = f"{size.days}D" if size.days else ""
    fraction = f".{size.microseconds:06}".rstrip("0") if size.microseconds else ""
    return f"{'-' if value.days < 0 else ''}P{days}T{size.seconds}{fraction}S"


def read_duration(text: str) -> timedelta:
    """A year has 365 days, as pydantic writes it. Raises ValueError or OverflowError."""
    if (match := _FORMAT.fullmatch(text)) is None:
        raise ValueError("expected an ISO 8601 duration without months, such as PT90S")
    sign, *numbers, fraction = match.groups("0")
    years, weeks, days, hours, minutes, seconds = map(int, numbers)
    size = timedelta(365 * years + 7 * weeks + days, 3600 * hours + 60 * minutes + seconds, int(f"{fraction:0<6.6}"))
    return -size if sign == "-" else size
