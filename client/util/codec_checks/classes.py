"""The fields of dataclasses and pydantic models, and the tags that tell the classes of a union apart."""

import dataclasses
import typing
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from quorumlog.util.typed_json import dumps, field_types, split


class Field(NamedTuple):
    """What a class declares of one attribute."""

    annotation: Any
    required: bool
    excluded: bool = False
    """The model tells pydantic not to write it."""


def name_of(annotation: object) -> str:
    """A class or annotation as messages show it."""
    return annotation.__name__ if isinstance(annotation, type) else str(annotation)


@lru_cache(maxsize=1024)
def fields_of(cls: type) -> dict[str, Field] | None:
    """The fields of a dataclass or pydantic model, by attribute. None for other classes."""
    if hasattr(cls, "model_validate_json"):
        return {
            name: Field(one.annotation, one.is_required(), bool(one.exclude))
            for name, one in getattr(cls, "model_fields", {}).items()
        }
    if not dataclasses.is_dataclass(cls):
        return None
    try:
        annotations = field_types(cls)
    except NameError:  # a local name, which only pydantic can resolve
        annotations = {one.name: one.type for one in dataclasses.fields(cls)}
    return {
        one.name: Field(annotations[one.name], one.init and one.default is dataclasses.MISSING is one.default_factory)
        for one in dataclasses.fields(cls)
    }


def has_fields(annotation: Any) -> bool:
    """Whether it is a dataclass or a pydantic model."""
    return isinstance(annotation, type) and fields_of(annotation) is not None


def tags_of(fields: Mapping[str, Field]) -> dict[str, set[str]]:
    """The Literal fields among a class's fields, each with its values as JSON."""
    tags = {}
    for name, field in fields.items():
        origin, choices = split(field.annotation)
        if origin is typing.Literal:
            tags[name] = {
                dumps(int(one) if isinstance(one, bool) else one) for one in choices
            }  # readers take true for 1
    return tags


def tags_between(one: Mapping[str, Field], other: Mapping[str, Field]) -> set[str]:
    """The Literal fields in which each of two classes rejects all values of the other."""
    ours = tags_of(one)
    theirs = tags_of(other)
    return {name for name in ours.keys() & theirs.keys() if ours[name].isdisjoint(theirs[name])}
