"""Normalizes cron rules and time zones to the standard forms that every node understands."""

import re
from datetime import timedelta, tzinfo
from typing import NamedTuple

from quorumlog.core.consumer.positions import text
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
_RANGE = re.compile(r"(\w{1,3})-(\w{1,3})(?:/([1-9]\d?))?", re.ASCII)
_STEP = re.compile(r"([^/]+)/([1-9]\d{0,8})", re.ASCII)
# For `@every`: (unit in seconds, units per next larger unit, cron rule template).
_INTERVALS = ((86400, 1, "0 0 * * *"), (3600, 24, "0 */{} * * *"), (60, 60, "*/{} * * * *"), (1, 60, "*/{} * * * * *"))


def standard_rule(rule: str) -> str:
    """Rewrite `@every`, `?` and wrapping ranges in standard cron syntax: `SAT-MON` becomes `SAT,SUN,MON`.

    Full validation is left to the node. Raises InvalidRequest.
    """
    parts = text("cron", rule, "give a rule such as '0 3 * * *'").split()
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


def misleading_step(rule: str) -> str | None:
    """Return a warning if a step `/n` does not mean "every n", else None. `rule` must be valid.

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
    return text("zone", name, "give a name such as 'Europe/Berlin', or a ZoneInfo").strip()
