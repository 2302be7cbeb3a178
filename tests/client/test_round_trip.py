"""A value reads back as it was sent, or the sender is warned."""

import enum
import json
import operator
import pickle
from contextlib import nullcontext, suppress
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import reduce
from typing import Any, Literal, NotRequired, Required, TypedDict
from uuid import UUID

import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorumlog import JSON
from quorumlog.codecs import codec_for

Size = enum.Enum("Size", {"SMALL": "a", "LARGE": 1})
Opened = make_dataclass("Opened", [("id", int)])
Closed = make_dataclass("Closed", [("id", int), ("why", str, "")])
Moved = make_dataclass("Moved", [("id", int), ("why", str), ("to", str, "")])
Tagged = [make_dataclass(kind, [("kind", Literal[kind], kind)]) for kind in ("On", "Off")]
Cat = pydantic.create_model("Cat", name=str)
Lion = pydantic.create_model("Lion", __base__=Cat, pride=str)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Opened | Moved | Closed, Closed(1, "done")),
        (list[Opened] | list[Closed], [Closed(1)]),
        (dict[str, Tagged[0] | Tagged[1]], {"a": Tagged[1]()}),
        (list[Cat | Lion], [Lion(name="a", pride="b"), Cat(name="c")]),
        (Opened | None, Opened(1)),
    ],
)
def test_a_union_gives_back_the_member_that_was_sent(annotation, value, caplog):
    codec = codec_for(annotation)
    caplog.clear()  # of unions without a tag
    assert codec.decode(codec.encode(value)) == value
    assert not caplog.records


def test_a_union_reads_what_a_newer_sender_wrote():
    assert codec_for(Opened | Moved | Closed).decode(b'{"id":1,"why":"x","added":0}') == Closed(1, "x")


def model(name, fields):
    return pydantic.create_model(name, **{one[0]: one[1:] if one[2:] else one[1] for one in fields})


@pytest.mark.parametrize("make", [make_dataclass, model])
@pytest.mark.parametrize("tagged", [False, True])
def test_a_new_class_is_refused_with_tags_and_warned_of_without(make, tagged, caplog):
    def event(name, *fields):
        return make(name, [*((one, int) for one in fields), *[("kind", Literal[name], name)] * tagged])

    paid, shipped, refunded = event("Paid", "cents"), event("Shipped", "parcels"), event("Refunded", "cents", "fee")
    older = codec_for(make("Day", [("events", list[paid | shipped])]))
    older.decode(b'{"events":[{"cents":1}],"added":0}')
    assert not caplog.records
    for _ in range(2):
        data = codec_for(paid | shipped | refunded).encode(refunded(cents=1, fee=2))
        with pytest.raises(ValueError, match="kind") if tagged else nullcontext():
            older.decode(b'{"events":[%s]}' % data)
    assert older.decode(b'{"events":[{"parcels":1,"added":0}]}').events == [shipped(parcels=1)]
    assert ["Refunded" in line for line in caplog.messages] == ([] if tagged else [True, False])


@given(st.timedeltas())
def test_durations_are_exact_and_agree_with_pydantic(value):
    ours, theirs = codec_for(timedelta), pydantic.TypeAdapter(timedelta)
    assert ours.decode(ours.encode(value)) == ours.decode(theirs.dump_json(value)) == value
    assert theirs.validate_json(ours.encode(value)) == value


@given(st.text("-PTYDHMS.0199", max_size=20))
def test_other_text_is_a_duration_or_is_refused(text):
    with suppress(ValueError, OverflowError):
        assert isinstance(codec_for(timedelta).decode(json.dumps(f"P{text}").encode()), timedelta)


def test_each_cause_is_logged_once_however_late_it_comes(caplog):
    ticket = make_dataclass("Ticket", [("events", list[Opened]), ("seat", int)])
    zoo = pydantic.create_model("Zoo", cats=list[Cat])
    reopened = make_dataclass("Reopened", [], bases=(Opened,))
    good = [ticket([Opened(1)], 1), zoo(cats=[Cat(name="a")])]
    bad = [ticket([Opened(1), reopened(1)], 1), ticket([], "secret"), zoo(cats=[Lion(name="secret", pride="")])]
    for value in good * 500 + bad * 2:
        codec_for(type(value)).encode(value)
    for message, name in zip(caplog.messages, ["Reopened", "Ticket.seat", "Lion"], strict=True):
        assert name in message
        assert "secret" not in message


def test_a_late_cause_inside_a_model_is_logged(caplog):
    cage = pydantic.create_model("Cage", cat=Cat, notes=dict[str, Any])
    zoo = pydantic.create_model("Zoo", cages=list[cage], area=float)

    def send(cat, note, area):
        caplog.clear()
        codec_for(zoo).encode(zoo(cages=[cage(cat=cat, notes={"fed": [note]})], area=area))
        return caplog.text

    cat = Cat(name="a")
    assert not any(send(cat, "today", 1.0) for _ in range(500))
    assert "Lion" in send(Lion(name="a", pride="b"), "today", 1.0)
    assert "Cage.notes" in send(cat, date(2020, 1, 1), 1.0)
    assert "area" in send(cat, "today", float("nan"))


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


@pytest.mark.parametrize("value", [Price(1), Salted(1), Login(password="a")])
def test_what_a_class_changes_itself_is_logged(value, caplog):
    codec_for(type(value)).encode(value)
    assert type(value).__name__ in caplog.text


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
        cls = make_dataclass("Inner", list(zip("abc", types, strict=False)))
        return cls, cls(*values)
    named = dict(zip("abc", values, strict=False))
    return draw(st.sampled_from([(list[union], list(values)), (tuple[types], values), (dict[str, union], named)]))


@pytest.mark.slow
@settings(suppress_health_check=list(HealthCheck), max_examples=300)
@given(case=typed_values())
def test_the_sender_is_warned_if_and_only_if_the_value_changes(case, caplog):
    caplog.clear()
    cls = make_dataclass("Outer", [("body", case[0])])
    codec, sent, got = codec_for(cls), cls(case[1]), None
    data = codec.encode(sent)
    with suppress(ValueError):
        got = codec.decode(data)
    if any(line.module == "round_trip" for line in caplog.records):
        assert got != sent or repr(got) != repr(sent)
    assert got == sent or caplog.records


class Visit(TypedDict):
    day: date
    next: "NotRequired[Visit]"


class Stay(Visit, total=False):
    until: Required[date]
    guest: Opened


@pytest.mark.parametrize("annotation", [Stay, Visit | Stay, Opened | Stay])
def test_a_typed_dict_converts_its_keys_and_keeps_unknown_ones(annotation, caplog):
    codec = codec_for(annotation)
    value = {"day": date.min, "until": date.max, "guest": Opened(1), "next": {"day": date.max}, "added": [1]}
    assert codec.decode(codec.encode(value)) == value
    assert not caplog.records


@pytest.mark.parametrize("value", [{}, {"day": 1}, {"day": date.min, "next": {"day": None}}])
def test_a_dict_that_breaks_its_type_is_warned_of_and_does_not_decode(value, caplog, monkeypatch):
    monkeypatch.setattr("quorumlog.util.codec_checks.round_trip._warned", set())
    codec = codec_for(list[Visit])
    data = codec.encode([value])
    assert "Visit" in caplog.text
    with pytest.raises(ValueError, match="day"):
        codec.decode(data)
