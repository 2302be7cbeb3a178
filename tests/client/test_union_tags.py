"""A reader never takes one class of a union for another."""

from dataclasses import make_dataclass
from typing import Annotated, Any, Literal, NotRequired, TypedDict

import pydantic
import pytest

from quorumlog import InvalidRequest
from quorumlog.codecs import codec_for


def model(name, fields):
    return pydantic.create_model(name, **{one[0]: one[1:] if one[2:] else one[1] for one in fields})


def typed_dict(name, fields):
    return TypedDict(name, {one[0]: one[1] for one in fields})


def event(make, name, *fields, tag="default"):
    tags = {"default": [("kind", Literal[name], name)], "required": [("kind", Literal[name])], None: []}
    return make(name, [*((one, int) for one in fields), *tags[tag]])


def shapes(make, one, other):
    type Either = one | other
    return [
        one | other | None,
        list[one] | list[other],
        dict[str, one] | dict[str, other],
        tuple[int, one] | tuple[int, other],
        one | dict[str, Any],
        make("Day", [("events", dict[str, list[Annotated[Either, "note"]]])]),
    ]


@pytest.mark.parametrize("make", [make_dataclass, model, typed_dict])
def test_a_union_is_refused_until_it_has_tags(make):
    for annotation in shapes(make, event(make, "Charged", "cents", tag=None), event(make, "Shipped", "n", tag=None)):
        with pytest.raises(InvalidRequest, match="Charged"):
            codec_for(annotation)
    for annotation in shapes(make, event(make, "Charged", "cents"), event(make, "Shipped", "n")):
        codec_for(annotation)


class Early(pydantic.BaseModel):
    pet: Cat | Dog


class Cat(pydantic.BaseModel):
    lives: int


class Dog(pydantic.BaseModel):
    tricks: int


class Page[T](pydantic.BaseModel):
    items: list[T]


class Maybe(TypedDict):
    kind: NotRequired[Literal["maybe"]]


type Tree = Cat | list[Tree]
type Many[T] = list[T]
CHOOSER = pydantic.Discriminator(lambda value: "cat")
Choices = Annotated[Cat, pydantic.Tag("cat")] | Annotated[Dog, pydantic.Tag("dog")]


@pytest.mark.parametrize(
    "annotation",
    [
        Early,
        Page[Cat | Dog],
        pydantic.RootModel[Cat | Dog],
        model("Home", [("pets", Many[Cat | Dog])]),
        Maybe | event(typed_dict, "Surely"),
        event(make_dataclass, "Same", "a") | event(make_dataclass, "Same", "b"),
    ],
)
def test_a_hidden_union_or_a_weak_tag_is_refused(annotation):
    with pytest.raises(InvalidRequest, match="tag"):
        codec_for(annotation)


@pytest.mark.parametrize(
    "annotation",
    [
        Cat | str | list[Dog] | None,
        Cat | list[Cat] | dict[str, Cat],
        tuple[Cat, Dog],
        model("Forest", [("tree", Tree)]),
        list[Annotated[Choices, CHOOSER] | None],
        model("Chosen", [("pet", Choices, pydantic.Field(discriminator=CHOOSER))]),
    ],
)
def test_classes_that_cannot_be_confused_need_no_tags(annotation):
    codec_for(annotation)


@pytest.mark.parametrize("make", [make_dataclass, model, typed_dict])
def test_an_older_reader_fails_on_a_new_class_and_takes_new_fields(make):
    charged = event(make, "Charged", "cents")
    older = codec_for(charged | event(make, "Shipped", "parcels"))
    with pytest.raises(ValueError, match="kind"):
        older.decode(b'{"cents":1,"kind":"Refunded"}')
    assert older.decode(b'{"cents":1,"kind":"Charged","added":0}')


@pytest.mark.parametrize("make", [make_dataclass, model])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_record_from_before_the_tags_is_read_only_without_doubt(make, is_nested):
    def read(union, data):
        if is_nested:
            return codec_for(make("Day", [("events", list[union])])).decode(b'{"events":[%s]}' % data).events[0]
        return codec_for(union).decode(data)

    charged = event(make, "Charged", "cents")
    shipped = event(make, "Shipped", "parcels")
    assert read(charged | shipped, b'{"parcels":1}') == shipped(parcels=1)
    with pytest.raises(ValueError, match="kind"):
        read(charged | shipped, b'{"cents":1,"fee":2}')
    with pytest.raises(ValueError, match="Refunded"):
        read(charged | event(make, "Refunded", "cents"), b'{"cents":1}')
    assert read(event(make, "Refunded", "cents", tag="required") | charged, b'{"cents":1}') == charged(cents=1)
