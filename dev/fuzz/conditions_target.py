"""The conditions of a search."""

import json

from quorumlog.core.conditions import parse_conditions
from quorumlog.core.filters import Filter
from quorumlog.errors import InvalidRequest
from quorumlog.records import Record


def conditions(data: bytes) -> None:
    """The first line is refused, or reads back, and selects no message that lacks its names. The rest is a value."""
    line, _, value = data.partition(b"\n")
    text = line.decode(errors="replace")
    try:
        parsed = parse_conditions(text)
    except InvalidRequest:
        return
    record = Record("t", 0, 0, 0, None, value, ((parsed[0].name, value),), 1)
    # Quotes keep any name and value from being taken for syntax.
    apart = [json.dumps(one.name) + one.sign + (json.dumps(one.texts[-1]) if one.sign else "") for one in parsed]
    for one, written in zip(parsed, apart, strict=True):
        (again,) = parse_conditions(written)
        assert (again.name, again.sign, again.texts[-1:], again.bound) == (
            one.name,
            one.sign,
            one.texts[-1:],
            one.bound,
        )
    empty = record._replace(value=b"{}", headers=())
    for wanted in Filter(field=text), Filter(header=text):
        wanted.matches(record)
        assert not wanted.matches(empty)
