"""Normalizes cron rules and time zones to the standard forms that every node understands."""

import re
from datetime import timedelta, tzinfo
from typing import NamedTuple

from quorumlog.core.arguments import require_text
from quorumlog.errors import InvalidRequest
from quorumlog.util.durations import seconds


class _Field(NamedTuple):
    unit: str
    period: str
    values: range
    names: str = ""


_FIELDS = (
    _Field("seconds", "minute", range(60)),
    _Field("minutes", "hour", range(60)),
    _Field("hours", "day", range(24)),
    _Field("days", "month", range(1, 32)),
    _Field("months", "year", range(1, 13), "JAN FEB MAR APR MAY JUN JUL AUG SEP OCT NOV DEC"),
    _Field("days", "week", range(7), "SUN MON TUE WED THU FRI SAT"),
)
_WEEKDAYS = _FIELDS[-1].names.split()
_WEEKDAY_NUMBER = re.compile(r"(?<![#/\d])[0-7](?!\d)")
_WEEKS = {"1-7": 1, "8-14": 2, "15-21": 3, "22-28": 4, "29-31": 5}
"""The days of the month among which each weekday comes for the nth time."""
_RANGE = re.compile(r"(\w{1,3})-(\w{1,3})(?:/([1-9]\d?))?", re.ASCII)
_STEP = re.compile(r"([^/]+)/([1-9]\d{0,8})", re.ASCII)
# For `@every`: (unit in seconds, units per next larger unit, cron rule template).
_INTERVALS = ((86400, 1, "0 0 * * *"), (3600, 24, "0 */{} * * *"), (60, 60, "*/{} * * * *"), (1, 60, "*/{} * * * * *"))


def standard_rule(rule: str) -> str:
    """Rewrite `@every`, `?` and wrapping ranges in standard cron syntax: `SAT-MON` becomes `SAT,SUN,MON`.

    Full validation is left to the node. Raises InvalidRequest.
    """
    parts = require_text("cron", rule, "give a rule such as '0 3 * * *'").split()
    if parts and parts[0].lower() == "@every":
        return _every("".join(parts[1:]))
    if len(parts) not in (5, 6):
        return " ".join(parts)
    return " ".join(
        "*" if (part, field.unit) == ("?", "days") else ",".join(_unwrapped(term, field) for term in part.split(","))
        for part, field in zip(parts, _FIELDS[-len(parts) :], strict=True)
    )


def _every(interval: str) -> str:
    length = seconds("@every", interval)
    for unit, period, rule in _INTERVALS:
        count, rest = divmod(length, unit)
        if count and not rest and period % count == 0:
            return rule.format(int(count))
    raise InvalidRequest(
        f"no cron rule runs every {interval}",
        hint="use seconds or minutes that divide 60, or hours that divide 24; or list the times in several schedules",
    )


def _unwrapped(term: str, field: _Field) -> str:
    if not (match := _RANGE.fullmatch(term.upper())):
        return term
    names = field.names.split() or list(map(str, field.values))
    places = {name: place for place, name in enumerate(names)}
    places |= {f"{value:0{width}}": place for place, value in enumerate(field.values) for width in (1, 2)}
    first, last = places.get(match[1]), places.get(match[2])
    if first is None or last is None or first <= last:
        return term
    return ",".join((names[first:] + names[: last + 1])[:: int(match[3] or 1)])


def remarks_on(rule: str) -> list[str]:
    """Say where a valid rule, as the user wrote it, probably runs at other times than were meant."""
    parts = rule.split()
    if len(parts) not in (5, 6):
        return []
    remarks = _misleading_step(standard_rule(rule)), _either_day(parts), _quartz_weekdays(parts)
    return [remark for remark in remarks if remark is not None]


def _either_day(parts: list[str]) -> str | None:
    """Classic cron runs when the day of the month or of the week matches. Celery, Spring and systemd need both."""
    *time, days, months, weekdays = parts
    if days.startswith(("*", "?")) or weekdays.startswith(("*", "?")):
        return None
    remark = (
        f"cron rule {' '.join(parts)!r} runs on day {days} of the month and also on day {weekdays} of the week, "
        "not only when both match as in Celery"
    )
    weeks = [_WEEKS.get(term) for term in days.split(",")]
    names = _weekday_names(weekdays)
    if names and all(weeks):
        meant = ",".join(f"{name}#{week}" for week in weeks for name in names)
        return f"{remark}; for that, write {' '.join([*time, '*', months, meant])!r}"
    return f"{remark}; for a month's first Monday write MON#1, and otherwise check the date in the handler"


def _quartz_weekdays(parts: list[str]) -> str | None:
    """A `?` is a sign of Quartz or EventBridge, which count the days of the week from Sunday as 1."""
    *time, days, months, weekdays = parts
    numbers = _WEEKDAY_NUMBER.findall(weekdays)
    if days != "?" or not numbers or "0" in numbers or weekdays == "1-7":
        return None
    meant = _WEEKDAY_NUMBER.sub(lambda number: _WEEKDAYS[int(number[0]) - 1], weekdays)
    meant = re.sub(
        r"([A-Z]{3})L", lambda last: f"{_WEEKDAYS.index(last[1])}L" if last[1] in _WEEKDAYS else last[0], meant
    )
    return (
        f"cron rule {' '.join(parts)!r} counts Monday as 1, so it runs a day later than in Quartz; "
        f"for Quartz's days, write {' '.join([*time, '*', months, meant])!r}"
    )


def _weekday_names(field: str) -> list[str]:
    """Return the days of a list of names, numbers and ranges, or none for any other form."""
    places = {name: place for place, name in enumerate(_WEEKDAYS)} | {str(place): place for place in range(8)}
    names = []
    for term in field.upper().split(","):
        first, _, last = term.partition("-")
        if first not in places or (last or first) not in places:
            return []
        length = (places[last or first] - places[first]) % 7 + 1
        names += [_WEEKDAYS[(places[first] + step) % 7] for step in range(length)]
    return names


def _misleading_step(rule: str) -> str | None:
    """Return a remark if a step `/n` does not mean "every n".

    For example, `*/45` in the minutes field runs at :00 and :45 of each hour, not every 45 minutes.
    """
    for part, field in zip(reversed(rule.split()), reversed(_FIELDS), strict=False):
        for match in filter(None, map(_STEP.fullmatch, part.split(","))):
            step, span = int(match[2]), len(field.values)
            if step > span or (match[1] == "*" and field.unit != "days" and span % step):
                result = f"matches once each {field.period}" if step > span else "leaves uneven gaps"
                return (
                    f"cron rule {rule!r} does not run every {step} {field.unit}: a step starts again each "
                    f"{field.period}, so {match[0]} {result}; list the times instead, in several schedules if needed"
                )
    return None


def zone_name(zone: str | tzinfo) -> str:
    """Return the IANA name. Raises InvalidRequest."""
    name: object = zone
    if isinstance(zone, tzinfo):
        fallback = "UTC" if zone.utcoffset(None) == timedelta(0) else zone
        name = getattr(zone, "key", None) or getattr(zone, "zone", None) or fallback  # zoneinfo, pytz
    return require_text("zone", name, "give a name such as 'Europe/Berlin', or a ZoneInfo").strip()
