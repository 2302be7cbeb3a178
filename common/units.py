"""Parses durations (`250ms`, `1h30m`, `7d`) and sizes (`512MiB`, `1.5GB`), and writes them for people.

A *period* is a duration after which something is deleted. A slip of its unit would delete data, so it is never guessed.
"""

import re
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from typing import Final, override

_CHARACTERS_MAX: Final = 80
_NUMBER: Final = r"(?:[0-9]+(?:_[0-9]+)*\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,2})?"
_TERM: Final = re.compile(rf"({_NUMBER})\s*([a-zA-Zµ]*)\s*")

_SECONDS: Final = {
    name: Fraction(length)
    for names, length in (
        ("us µs", "0.000001"),
        ("ms millisecond milliseconds", "0.001"),
        ("s sec secs second seconds", "1"),
        ("m min mins minute minutes", "60"),
        ("h hr hrs hour hours", "3600"),
        ("d day days", "86400"),
        ("w week weeks", "604800"),
    )
    for name in names.split()
}
_WORDS: Final = ("day", "hour", "minute", "second", "millisecond")

PERIOD_CONFIGS: Final = (
    "retention.ms",
    "local.retention.ms",
    "delete.retention.ms",
    "min.compaction.lag.ms",
    "max.compaction.lag.ms",
)
"""The configs of a topic that are periods."""

# A lone K, M or G is left out: it means 1000 to Kubernetes and 1024 to Java and Docker.
_BYTES: Final[dict[str, int]] = dict.fromkeys(("", "b", "byte", "bytes"), 1) | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgtp", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}
SIZE_UNITS: Final = {
    "TiB": 1 << 40,
    "TB": 10**12,
    "GiB": 1 << 30,
    "GB": 10**9,
    "MiB": 1 << 20,
    "MB": 10**6,
    "KiB": 1 << 10,
    "kB": 1000,
}
"""The units in which a size that somebody has set is written, largest first."""


class UnitInvalid(ValueError):
    """A duration or size cannot be parsed. `message` says what is wrong and `hint` what to write."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message, hint)
        self.message = message
        self.hint = hint

    @override
    def __str__(self) -> str:
        return f"{self.message}: {self.hint}"


def parse_duration(text: str) -> float:
    """Return a duration in seconds. A number without a unit is seconds. Raises UnitInvalid."""
    return float(_duration(text, "seconds"))


@lru_cache(maxsize=64)  # a producer may give the same `ttl` with every message
def parse_period(text: str, named_unit: str | None = None) -> float:
    """Return a period in seconds. Minutes are `min`, because `m` may have meant months. Raises UnitInvalid.

    A number other than 0 needs a unit, unless the setting's name gives one: `named_unit`, such as "seconds".
    """
    return float(_period(text, named_unit))


def parse_milliseconds(text: str, config: str = "") -> int:
    """Return the value of the topic config `config` in whole milliseconds, the default unit. Raises UnitInvalid."""
    parse = _period if config in PERIOD_CONFIGS else _duration
    value = parse(text, "milliseconds") * 1000
    if value.denominator != 1:
        raise UnitInvalid(f"{text!r} is not a whole number of milliseconds", "round it, or add a unit as in 1.5s")
    return int(value)


def parse_size(text: str) -> int:
    """Return a size in bytes. kB, MB and GB are powers of 1000; KiB, MiB and GiB of 1024. Raises UnitInvalid."""
    terms = _terms(text)
    if len(terms) == 1:
        number, unit = terms[0]
        factor = _BYTES.get(unit.lower())
        if factor is not None and (factor > 1 or "." not in text):
            return int(number * factor)
    raise UnitInvalid(
        f"{text[:_CHARACTERS_MAX]!r} is not a size",
        "write a whole number of bytes, or use kB, MB, GB, TB, KiB, MiB, GiB or TiB, as in 512MiB",
    )


def in_words(seconds: float | Fraction) -> str:
    """Return a duration to the millisecond, such as "7 days" or "1 hour 30 minutes". `parse_period` reads it back."""
    rest = Fraction(round(Fraction(seconds) * 1000), 1000)
    parts = []
    for word in _WORDS:
        count, rest = divmod(rest, _SECONDS[word])
        if count:
            parts.append(f"{count} {word}" + ("" if count == 1 else "s"))
    return " ".join(parts) or "0 seconds"


def exact_size(size_bytes: int) -> str:
    """Return a size that somebody has set, in the unit in which it was probably typed."""
    return size_beside(size_bytes, size_bytes)


def size_beside(size_bytes: int, limit_bytes: int) -> str:
    """Return a size in the unit of its limit's `exact_size`. Rounding never makes it equal to the limit, or to 0."""
    unit = next((unit for unit, length in SIZE_UNITS.items() if limit_bytes and limit_bytes % length == 0), None)
    if unit is None:
        return f"{size_bytes:,} B"
    amount = Decimal(size_bytes) / SIZE_UNITS[unit]
    if 0 < amount < Decimal("0.01"):
        return f"<0.01{unit}"
    places = 2
    while size_bytes != limit_bytes and round(amount, places) == limit_bytes // SIZE_UNITS[unit]:
        places += 1
    return f"{round(amount, places).normalize():f}{unit}"


def _period(text: str, named_unit: str | None) -> Fraction:
    terms = _terms(text)
    written = text.strip()[:_CHARACTERS_MAX]
    units = [unit for _, unit in terms]
    if units == [""]:
        if terms[0][0] and named_unit is None:
            raise UnitInvalid(
                f"{written!r} has no unit", f"write {written}d for days, {written}s for seconds, or use ms, min, h or w"
            )
        return _duration(text, named_unit or "seconds")
    if not terms or not all(unit.lower() in _SECONDS for unit in units):
        plain = f"write a number of {named_unit}, or " if named_unit else ""
        hint = f"{plain}use ms, s, min, h, d or w, as in 1h30min; write months as days"
        raise UnitInvalid(f"{written!r} is not a duration", hint)
    if "m" in units or "M" in units:
        as_minutes = re.sub(r"[mM](?![a-zA-Z])", "min", written)
        raise UnitInvalid(
            f"{written!r} could mean minutes or months", f"write {as_minutes} for minutes, or months as days, as in 30d"
        )
    return _duration(text, "seconds")


def _duration(text: str, default_unit: str) -> Fraction:
    terms = _terms(text)
    if len(terms) == 1 and not terms[0][1]:
        return terms[0][0] * _SECONDS[default_unit]
    # A capital M often means months.
    if terms and all(unit != "M" and unit.lower() in _SECONDS for _, unit in terms):
        return sum((number * _SECONDS[unit.lower()] for number, unit in terms), Fraction())
    raise UnitInvalid(
        f"{text[:_CHARACTERS_MAX]!r} is not a duration",
        f"write a number of {default_unit}, or use ms, s, m, h, d or w, as in 1h30m",
    )


def _terms(text: str) -> list[tuple[Fraction, str]]:
    """Split into (number, unit) pairs; empty if anything else is in the text."""
    text = text.strip().removeprefix("+")
    if len(text) > _CHARACTERS_MAX or _TERM.sub("", text):
        return []
    return [(Fraction(number), unit) for number, unit in _TERM.findall(text)]
