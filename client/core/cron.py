"""Normalizes cron rules and time zones to the standard forms that every node understands."""

import re
from datetime import timedelta, tzinfo

from quorumlog.common.cron import FIELDS, CronField
from quorumlog.core.arguments import require_text
from quorumlog.errors import InvalidRequest
from quorumlog.util.durations import seconds

_RANGE = re.compile(r"(\w{1,3})-(\w{1,3})(?:/([1-9]\d?))?", re.ASCII)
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
        for part, field in zip(parts, FIELDS[-len(parts) :], strict=True)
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


def _unwrapped(term: str, field: CronField) -> str:
    if not (match := _RANGE.fullmatch(term)):
        return term
    first = field.place_of(match[1])
    last = field.place_of(match[2])
    if first is None or last is None or first <= last:
        return term
    names = field.spellings
    return ",".join((names[first:] + names[: last + 1])[:: int(match[3] or 1)])


def zone_name(zone: str | tzinfo) -> str:
    """Return the IANA name. Raises InvalidRequest."""
    name: object = zone
    if isinstance(zone, tzinfo):
        fallback = "UTC" if zone.utcoffset(None) == timedelta(0) else zone
        name = getattr(zone, "key", None) or getattr(zone, "zone", None) or fallback  # zoneinfo, pytz
    return require_text("zone", name, "give a name such as 'Europe/Berlin', or a ZoneInfo").strip()
