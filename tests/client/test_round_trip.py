"""A value reads back as it was sent, or the send is refused. Only where no type is declared may it change."""

import enum
import json
import operator
import pickle
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import reduce
from itertools import count
from typing import Annotated, Any, Literal, NotRequired, Required, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorumlog import JSON, InvalidRequest
from quorumlog.codecs import codec_for
from quorumlog.core.producer.serializer import Serializer
from quorumlog.util.codec_checks.exact_types import ExactTypes
from quorumlog.util.codec_checks.round_trip import RoundTrip, ValueChanges
from quorumlog.util.typed_json import dumps

Size = enum.Enum("Size", {"SMALL": "a", "LARGE": 1})
Opened = make_dataclass("Opened", [("id", int)])
Cat = pydantic.create_model("Cat", name=str)
Lion = pydantic.create_model("Lion", __base__=Cat, pride=str)


def model(name, fields):
    return pydantic.create_model(name, **{one[0]: one[1:] if one[2:] else one[1] for one in fields})


@given(st.timedeltas())
def test_durations_are_exact_and_agree_with_pydantic(value):
    ours, theirs = codec_for(timedelta), pydantic.TypeAdapter(timedelta)
    assert ours.decode(ours.encode(value)) == ours.decode(theirs.dump_json(value)) == value
    assert theirs.validate_json(ours.encode(value)) == value


@given(st.text("-PTYDHMS.0199", max_size=20))
def test_other_text_is_a_duration_or_is_refused(text):
    with suppress(ValueError, OverflowError):
        assert isinstance(codec_for(timedelta).decode(json.dumps(f"P{text}").encode()), timedelta)


Paid = make_dataclass("Paid", [("cents", int), ("kind", Literal["paid"], "paid")])
Reopened = make_dataclass("Reopened", [], bases=(Opened,))
Ticket = make_dataclass("Ticket", [("events", list[Opened]), ("seat", int)])
Zoo = pydantic.create_model("Zoo", cats=list[Cat], area=(float | None, 1.0))
Color = enum.StrEnum("Color", {"ORANGE": "orange"})
Fruit = enum.StrEnum("Fruit", {"ORANGE": "orange"})
Note = TypedDict("Note", {"due": str | date, "more": NotRequired[Any]})  # noqa: UP013


@pytest.mark.parametrize(
    ("annotation", "good", "bad", "named"),
    [
        (list[Paid | dict[str, Any]], [{"fee": 1}], [{"cents": 1, "kind": "paid"}], "dict would be read as Paid"),
        (Opened, Opened(1), Reopened(1), "Reopened"),
        (Cat, Cat(name="a"), Lion(name="secret", pride=""), "Lion"),
        (Ticket, Ticket([Opened(1)], 1), Ticket([Opened(1), Reopened(1)], 1), "Ticket.events"),
        (Ticket, Ticket([], 1), Ticket([], None), "seat"),
        (Zoo, Zoo(cats=[Cat(name="a")]), Zoo(cats=[Lion(name="secret", pride="")]), "Zoo.cats"),
        (Zoo, Zoo(cats=[]), Zoo(cats=[], area=float("nan")), "Zoo.area"),
        (list[Color | Fruit], [Color.ORANGE], [Fruit.ORANGE], "Fruit"),
        (list[date | str], ["soon"], ["2020-01-01"], "str would be read as date"),
        (list[list[int] | set[int]], [[1]], [{1}], "set would be read as list"),
        (Note, {"due": "soon", "more": date.min}, {"due": date.min}, "date would be read as str"),
        (JSON, {1: "a"}, {1: "a", "1": "b"}, "keys"),
    ],
)
@pytest.mark.parametrize("earlier_sends", [0, 500])
def test_a_value_that_would_be_read_as_another_is_refused_each_time(annotation, good, bad, named, earlier_sends):
    serializer = Serializer(value_codec=annotation)
    for _ in range(earlier_sends):
        serializer.record("t", good, None)
    for _ in range(3):
        with pytest.raises(InvalidRequest, match=named) as refused:
            serializer.record("t", bad, None)
        assert "secret" not in str(refused.value)
    assert serializer.record("t", good, None)


def test_values_of_exact_types_are_not_decoded():
    decoded = []
    annotation = Ticket | None
    round_trip = RoundTrip(annotation, lambda data: decoded.append(data) or codec_for(annotation).decode(data))
    for seat in range(10):
        round_trip.check(value := Ticket([Opened(seat)], seat), codec_for(annotation).encode(value))
    assert len(decoded) == 1


class Label(str):
    __slots__ = ()


class Page[T](pydantic.BaseModel):
    size: int
    items: list[T] = []
    cache: list[int] = pydantic.Field(default=[], exclude=True)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[datetime], [datetime(2025, 10, 26, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))]),
        (list[str], [Label("a"), Color.ORANGE]),
        (list[float], [1]),
        (list[Decimal], [Decimal("NaN")]),
        (list[Sequence[int]], [(1, 2)]),
        (dict[str, int], Counter("ab")),
        (list[frozenset[int]], [{10, 9, 8}]),
        (Page, Page[int](size=1, cache=[1])),
        (Page, Page[Cat](size=1, items=[Cat(name="Tom")])),
    ],
)
def test_a_value_that_keeps_its_meaning_is_sent(annotation, value):
    codec = codec_for(annotation)
    assert codec.encode(value) == codec.encode(value)


@pytest.mark.parametrize("make", [make_dataclass, model])
def test_an_untyped_part_takes_its_json_form_with_one_warning_however_late(make, caplog):
    cage = make("Cage", [("notes", dict[str, Any])])
    codec = codec_for(cage)
    for note in ["today"] * 500 + [date(2020, 1, 1), {7: "secret"}] * 3:
        data = codec.encode(cage(notes={"fed": [note]}))
    assert data == b'{"notes":{"fed":[{"7":"secret"}]}}'
    assert ["Cage.notes" in line and "secret" not in line for line in caplog.messages] == [True, True]


@dataclass
class Price:
    cents: int = field(compare=False)

    def __post_init__(self):
        self.cents *= 100


@dataclass
class Salted:
    salt: InitVar[int]


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Rounded(pydantic.BaseModel):
    share: Annotated[float, pydantic.PlainSerializer(round)]


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        (Price(0), Price(1)),
        (Rounded(share=1), Rounded(share=0.5)),
        (None, Salted(1)),
        (Login(password=""), Login(password="a")),
    ],
)
def test_what_a_class_changes_itself_is_refused(good, bad):
    codec = codec_for(type(bad))
    for _ in range(500 if good else 0):
        codec.encode(good)
    with pytest.raises(ValueChanges, match=type(bad).__name__):
        codec.encode(bad)


def test_plain_json_warns_of_objects_and_can_be_pickled(caplog):
    assert pickle.loads(pickle.dumps(JSON)).encode([make_dataclass("Point", [])()]) == b"[{}]"
    assert "Point" in caplog.text


LEAVES = {
    int: st.integers(0, 2),
    bool: st.booleans(),
    float: st.sampled_from([0.5, 1.0]),
    str: st.sampled_from(["a", "1", "2020-01-01", "PT1S", "YQ=="]),
    type(None): st.none(),
    bytes: st.binary(max_size=3),
    date: st.dates(),
    time: st.times(),
    datetime: st.datetimes(timezones=st.sampled_from([None, UTC])),
    timedelta: st.timedeltas(),
    Decimal: st.decimals(0, 9, places=1),
    UUID: st.uuids(),
    Size: st.sampled_from(Size),
    Literal["a"]: st.just("a"),
    Literal[Size.SMALL, 2]: st.sampled_from([Size.SMALL, 2]),
}
TAGS = count()
ANYTHING = st.one_of(*LEAVES.values(), st.sampled_from([(1,), [1], {1: 2}, {"a": 1}, {1}, Opened(1)]))


@st.composite
def typed_values(draw, depth=3):
    """An annotation, and a value that usually matches it."""
    kind = draw(st.sampled_from(["leaf", "union", "union", "class", "class", "collection", "any"])) if depth else "leaf"
    if kind in ("leaf", "any"):
        annotation = draw(st.sampled_from(list(LEAVES)))
        if kind == "any":
            return draw(st.sampled_from([Any, annotation])), draw(ANYTHING)
        return annotation, draw(LEAVES[annotation])
    types, values = zip(*draw(st.lists(typed_values(depth - 1), min_size=1, max_size=3)), strict=True)
    union = reduce(operator.or_, types)
    if kind == "union":
        return union, draw(st.sampled_from(values))
    if kind == "class":
        tag = next(TAGS)
        cls = make_dataclass("Inner", [*zip("abc", types, strict=False), ("kind", Literal[tag], tag)])
        return cls, cls(*values)
    named = dict(zip("abc", values, strict=False))
    return draw(st.sampled_from([(list[union], list(values)), (tuple[types], values), (dict[str, union], named)]))


@pytest.mark.slow
@settings(suppress_health_check=list(HealthCheck), max_examples=300)
@given(case=typed_values())
def test_a_value_is_refused_only_if_it_changes_and_never_changes_in_silence(case, caplog):
    caplog.clear()
    cls = make_dataclass("Outer", [("body", case[0])])
    codec = codec_for(cls)
    sent = cls(case[1])
    got = None
    with suppress(ValueError):
        got = codec.decode(dumps(sent).encode())
    try:
        codec.encode(sent)
    except ValueChanges:
        assert got != sent or repr(got) != repr(sent)
        assert not ExactTypes(cls).holds(sent), "a later value like this would not be decoded"
    else:
        assert got == sent or any(line.module == "round_trip" for line in caplog.records)


class Visit(TypedDict):
    day: date
    next: NotRequired[Visit]


class Stay(Visit, total=False):
    until: Required[date]
    guest: Opened


@pytest.mark.parametrize("annotation", [Stay, Stay | str])
def test_a_typed_dict_converts_its_keys_and_keeps_unknown_ones(annotation, caplog):
    codec = codec_for(annotation)
    value = {"day": date.min, "until": date.max, "guest": Opened(1), "next": {"day": date.max}, "added": [1]}
    assert codec.decode(codec.encode(value)) == value
    assert not caplog.records


@pytest.mark.parametrize("value", [{}, {"day": 1}, {"day": date.min, "next": {"day": None}}])
def test_a_dict_that_breaks_its_type_is_refused_and_does_not_decode(value):
    codec = codec_for(list[Visit])
    codec.encode([{"day": date.min}])
    with pytest.raises(ValueChanges, match="day"):
        codec.encode([value])
    with pytest.raises(ValueError, match="day"):
        codec.decode(dumps([value]).encode())
