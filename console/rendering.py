"""Renders the templates. Every value is escaped, and invisible characters are spelled out."""

import math
import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote
from zoneinfo import ZoneInfo

import jinja2

from quorumlog.common.mqtt_readers import session_named
from quorumlog.common.text import first_few, printable, size
from quorumlog.common.units import SIZE_UNITS, exact_size, size_beside
from quorumlog.core.queues.setting_kinds import SIZE
from quorumlog.core.queues.settings import SETTINGS, Setting
from quorumlog.proto.names import is_internal
from quorumlog.tools.diagnosis.causes import Diagnosis
from quorumlog.tools.diagnosis.folding import folded
from quorumlog.tools.notation.text import counted

FOLDER: Final = Path(__file__).parent
UNKNOWN: Final = "\N{EN DASH}"
_UNITS: Final = {
    "ms": {"d": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1},
    "bytes": SIZE_UNITS,
}


def number(value: float | None) -> str:
    """Return a count or a rate."""
    if value is None:
        return UNKNOWN
    return f"{value:.1f}".removesuffix(".0") if value < 10 else f"{round(value):,}"


def duration(seconds: float | None) -> str:
    """Return a time span in its largest unit."""
    if seconds is None:
        return UNKNOWN
    for unit, length in (("d", 86_400), ("h", 3600), ("min", 60), ("s", 1)):
        if seconds >= length:
            return f"{number(seconds / length)} {unit}"
    return f"{number(seconds * 1000)} ms"


def setting(value: str, name: str) -> str:
    """Return a setting in the largest unit that is exact, as it can be typed."""
    units = _UNITS.get(re.split(r"[._]", name)[-1], {}) if value.isdecimal() and int(value) else {}
    return next((f"{int(value) // length}{unit}" for unit, length in units.items() if int(value) % length == 0), value)


def queue_setting(value: Any, row: Setting, *, as_typed: bool = False) -> str | None:
    """Return the value of a queue's setting; None if it is off. A count `as_typed` has no separators."""
    if value is None or value == ():
        return None
    if row.kind is SIZE:
        return exact_size(value)
    match value:
        case bool():
            return "yes" if value else "no"
        case int():
            return str(value) if as_typed else number(value)
        case float():
            return duration(value)
        case tuple():
            return ", ".join(str(queue_setting(part, row)) for part in value)
    return str(value)


def in_zone(time: str, zone: str) -> datetime:
    """Return an ISO time in a schedule's zone."""
    return datetime.fromisoformat(time).astimezone(UTC if zone.upper() == "UTC" else ZoneInfo(zone))


def chart(points: Sequence[Mapping[str, Any]], field: str, scale: Sequence[str]) -> dict[str, Any]:
    """Return SVG paths in a box of 100 by 100, the value at its top, and the seconds across it. None leaves a gap."""
    end = points[-1]["time_ms"]
    span = max(30_000, end - points[0]["time_ms"])
    highest = max(point[one] or 0 for point in points for one in scale) or 1
    magnitude = 10 ** math.floor(math.log10(highest))
    top = next(step * magnitude for step in (2, 3, 4, 6, 8, 10, 12) if step * magnitude >= highest * 1.1)
    line = ""
    area = ""
    for known, run in groupby(points, lambda point: point[field] is not None):
        if known:
            places = [(100 - 100 * (end - one["time_ms"]) / span, 100 - 100 * one[field] / top) for one in run]
            path = "M" + "L".join(f"{x:.1f} {y:.1f}" for x, y in places)
            line += f"{path}h0"
            area += f"{path}V100H{places[0][0]:.1f}Z"
    return {"line": line, "area": area, "top": top, "seconds": span / 1000}


def _visible(value: object) -> object:
    if value is None:
        return UNKNOWN
    return printable(value) if type(value) is str else value  # the output of macros is a subclass of str


_environment: Final = jinja2.Environment(
    loader=jinja2.FileSystemLoader(FOLDER / "templates"),
    autoescape=True,
    extensions=["jinja2.ext.do"],
    undefined=jinja2.StrictUndefined,
    finalize=_visible,
    trim_blocks=True,
    lstrip_blocks=True,
)
_environment.globals["QUEUE_SETTINGS"] = SETTINGS
_environment.tests["internal"] = is_internal
_environment.filters.update(
    folded=lambda findings: folded([Diagnosis(**one) for one in findings]),
    chart=chart,
    counted=counted,
    duration=duration,
    exact_size=exact_size,
    first_few=first_few,
    in_zone=in_zone,
    literal=partial(re.compile(r"[][\\.^$*+?(){}|]").sub, r"\\\g<0>"),  # a pattern that matches just this text
    number=number,
    queue_setting=queue_setting,
    segment=partial(quote, safe="", errors="replace"),
    session_named=session_named,
    setting=setting,
    size_beside=size_beside,
    size=lambda value: UNKNOWN if value is None else size(value),
)


def render(template: str, values: Mapping[str, object]) -> str:
    """Return a page."""
    return _environment.get_template(template).render(values)
