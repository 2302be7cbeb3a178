"""The fields of a cron rule, and the rules that are refused or get a remark."""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple


class CronField(NamedTuple):
    """One of the parts of a rule."""

    unit: str
    period: str
    """After which its values start again."""
    values: range
    names: tuple[str, ...] = ()

    @property
    def spellings(self) -> tuple[str, ...]:
        """How to write each of its values."""
        return self.names or tuple(map(str, self.values))

    def place_of(self, text: str) -> int | None:
        """Return the index in `values` of a name or number; None if it is neither."""
        if text.upper() in self.names:
            return self.names.index(text.upper())
        if re.fullmatch(r"0*[0-9]{1,2}", text) and (number := int(text[-2:])) in self.values:
            return self.values.index(number)
        return None


DAYS: Final = CronField("days", "month", range(1, 32))
WEEKDAYS: Final = CronField("days", "week", range(7), ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"))
_MONTH_NAMES: Final = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
FIELDS: Final = (
    CronField("seconds", "minute", range(60)),
    CronField("minutes", "hour", range(60)),
    CronField("hours", "day", range(24)),
    DAYS,
    CronField("months", "year", range(1, 13), _MONTH_NAMES),
    WEEKDAYS,
)
"""A rule of five fields lacks the first."""

_STEP: Final = re.compile(r"(?P<start>[^/]+)/0*(?P<step>[1-9][0-9]{0,255})")
_WEEKDAY_NUMBER: Final = re.compile(r"(?<![#/0-9])[0-7](?![0-9])")
_WEEKS: Final = {"1-7": 1, "8-14": 2, "15-21": 3, "22-28": 4, "29-31": 5}
"""The days of the month among which each weekday comes for the nth time."""


class Misleading(NamedTuple):
    """Why a rule is refused, and what to write instead."""

    message: str
    hint: str


def find_misleading(rule: str) -> Misleading | None:
    """Find what keeps a rule, as the user wrote it, from doing what it says. One that is not valid at all may pass."""
    parts = rule.split()
    if len(parts) not in (5, 6):
        return None
    found = _quartz_weekdays(parts)
    for field, start, step in _steps(parts):
        found = found or _impossible_step(field, start, step)
    return found and Misleading(f"cron rule {' '.join(parts)!r} {found.message}", found.hint)


def remarks_on(rule: str) -> list[str]:
    """Say where a rule runs as in any crontab, but perhaps not as its author expects."""
    parts = rule.split()
    if len(parts) not in (5, 6):
        return []
    remarks = [
        f"does not run every {step} {field.unit}: a step starts again each {field.period}, so the gaps are uneven"
        for field, start, step in _steps(parts)
        if start == "*" and field.unit != "days" and step < len(field.values) and len(field.values) % step
    ]
    if either_day := _either_day(parts):
        remarks.append(either_day)
    return [f"cron rule {' '.join(parts)!r} {remark}" for remark in remarks]


def _steps(parts: list[str]) -> Iterator[tuple[CronField, str, int]]:
    """Yield each term with a step: its field, what stands before the slash, and the step."""
    for part, field in zip(parts, FIELDS[-len(parts) :], strict=True):
        for match in filter(None, map(_STEP.fullmatch, part.split(","))):
            yield field, match["start"], int(match["step"])


def _impossible_step(field: CronField, start: str, step: int) -> Misleading | None:
    claim = f"would not run every {step} {field.unit}"
    if field is DAYS and start.upper() in ("L", "LW") and step > 1:
        return Misleading(f"{claim}: a step after {start} has no effect", "leave it out")
    if step <= len(field.values):
        return None
    only = field.spellings[0] if start == "*" else start.partition("-")[0]
    return Misleading(
        f"{claim}: a step starts again each {field.period}, so {start}/{step} matches once each {field.period}",
        f"for that, write {only} in its place; "
        "for a true interval, list its times in several schedules, or let each job send the next with a delay",
    )


def _place(text: str, field: CronField) -> int | None:
    return 0 if field is WEEKDAYS and text == "7" else field.place_of(text)  # 7 is Sunday too


def _either_day(parts: list[str]) -> str | None:
    """Classic cron runs when the day of the month or of the week matches. Celery, Spring and systemd need both."""
    *time, days, months, weekdays = parts
    if days.startswith(("*", "?")) or weekdays.startswith(("*", "?")):
        return None
    weeks = [_WEEKS.get(term) for term in days.split(",")]
    names = _weekday_names(weekdays)
    if names and all(weeks):
        meant = ",".join(f"{name}#{week}" for week in weeks for name in names)
        for_both = f"write {' '.join([*time, '*', months, meant])!r}"
    else:
        for_both = "write MON#1 for a month's first Monday, or else check the date in the handler"
    return (
        f"runs on day {days} of the month and also on day {weekdays} of the week, not only when both match; "
        f"to need both, {for_both}"
    )


def _quartz_weekdays(parts: list[str]) -> Misleading | None:
    """A `?` is a sign of Quartz or EventBridge, which count the days of the week from Sunday as 1."""
    *time, days, months, weekdays = parts
    numbers = _WEEKDAY_NUMBER.findall(weekdays)
    if days != "?" or not numbers or "0" in numbers or weekdays == "1-7":
        return None
    names = WEEKDAYS.names
    meant = _WEEKDAY_NUMBER.sub(lambda number: names[int(number[0]) - 1], weekdays)
    meant = re.sub(r"([A-Z]{3})L", lambda last: f"{names.index(last[1])}L" if last[1] in names else last[0], meant)
    return Misleading(
        "would count Monday as 1, and so run a day later than in Quartz",
        f"for Quartz's days, write {' '.join([*time, '*', months, meant])!r}; if 1 is Monday, write * for the ?",
    )


def _weekday_names(part: str) -> list[str]:
    """Return the days of a list of names, numbers and ranges, or none for any other form."""
    names = []
    for term in part.split(","):
        start, _, end = term.partition("-")
        first = _place(start, WEEKDAYS)
        last = _place(end or start, WEEKDAYS)
        if first is None or last is None:
            return []
        names += [WEEKDAYS.names[(first + step) % 7] for step in range((last - first) % 7 + 1)]
    return names
