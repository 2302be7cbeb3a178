"""Durations, periods and sizes."""

import re
from contextlib import suppress

from quorumlog.common.units import UnitInvalid, in_words, parse_duration, parse_milliseconds, parse_period, parse_size


def units(data: bytes) -> None:
    """A period is refused, or has a clear unit, means what it does as a duration, and reads back from its words."""
    text = data.decode(errors="replace")
    for parse in parse_duration, parse_milliseconds, parse_size:
        with suppress(UnitInvalid):
            assert parse(text) >= 0
    with suppress(UnitInvalid):
        assert parse_milliseconds(text, "retention.ms") == parse_milliseconds(text)
    try:
        seconds = parse_period(text)
    except UnitInvalid:
        return
    assert seconds == parse_duration(text) == parse_period(text, "milliseconds")
    assert seconds == 0 or text.strip()[-1].isalpha()
    assert "m" not in re.findall(r"[a-z]+", text.lower())
    if seconds < 1e10:
        assert abs(parse_period(in_words(seconds)) - seconds) < 0.001
