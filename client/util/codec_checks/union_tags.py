"""Keeps a reader from taking one class of a union for another.

A class's name is not stored, and a reader cannot know which classes newer senders have. So the classes of a union need
tags: Literal fields with values of their own. Records from before the tags are read only where that leaves no doubt.
"""

import json
import typing
from collections import abc, deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from itertools import combinations
from typing import Any, NamedTuple

from quorumlog.util.codec_checks.classes import Field, fields_of, name_of, tags_between, tags_of
from quorumlog.util.codec_checks.dropped_fields import JsonObject, json_objects
from quorumlog.util.codec_checks.exact_types import SCALARS
from quorumlog.util.typed_json import is_typed_dict, key_types, split


class UntaggedUnion(Exception):
    """A union has classes that only their other fields tell apart."""


class _Member(NamedTuple):
    """A class of a union, whose tags have defaults. So it also takes JSON that has no tag."""

    tags: frozenset[str]
    union: dict[type, dict[str, Field]]
    """The fields of each class of the union, this one included."""


class UnionCheck:
    """Refuses an annotation whose unions lack tags, at any depth, and then checks the values that are read with it.

    Args:
        by_pydantic: whether pydantic reads the values, which lets a function of the program's choose a union's class.

    Raises:
        UntaggedUnion: the annotation is refused.
    """

    def __init__(self, annotation: Any, *, by_pydantic: bool = False) -> None:
        self._by_pydantic = by_pydantic
        self._seen: list[list[Any]] = []
        """The arguments of `_visit` so far, because a type may contain itself."""
        self._watched: dict[type, list[_Member]] = {}
        """A class may be in several unions."""
        self._is_nested = False
        """Whether a watched class may be anywhere but at the top of a value."""
        self._visit([annotation], is_nested=False)

    @property
    def is_needed(self) -> bool:
        """Whether `check` could refuse any value."""
        return bool(self._watched)

    def check(self, data: bytes, value: Any, stored: Any = None) -> None:
        """Raise ValueError if `value` has a class that its JSON leaves in doubt. `stored` is `data`, parsed."""
        if not self._watched:
            return
        if stored is not None and not self._is_nested:  # the usual case needs no walk
            members = self._watched.get(type(value), ())
            if not any(member.tags.isdisjoint(stored) for member in members):
                return
        with suppress(RecursionError):  # pydantic can go deeper than this check
            if self._by_pydantic and not self._may_lack_tag(value):
                return
            for one in json_objects(json.loads(data) if stored is None else stored, value):
                for member in self._watched.get(one.cls, ()):
                    if member.tags.isdisjoint(one.attributes):
                        _check_untagged(one, member)
                if not self._is_nested:
                    return

    def _may_lack_tag(self, value: Any) -> bool:
        """A pydantic model knows which fields it was given, which is far cheaper to ask than its JSON."""
        parts: abc.Iterable[Any]
        if isinstance(value, list | tuple | deque):
            parts = value
        elif isinstance(value, dict):
            parts = value.values()
        elif (given := getattr(value, "__pydantic_fields_set__", None)) is not None:
            for member in self._watched.get(type(value), ()):
                if member.tags.isdisjoint(given):
                    return True
            parts = vars(value).values()
        else:
            return is_dataclass(value)
        return any(self._may_lack_tag(part) for part in parts if type(part) not in SCALARS)

    def _visit(self, annotations: list[Any], *, is_nested: bool) -> None:
        """Check the types that may stand in one place of the JSON, and then the places below it."""
        if not annotations or (is_nested and annotations in self._seen):
            return
        if is_nested:
            self._seen.append(annotations)
        classes: dict[type, dict[str, Field]] = {}
        # In `list[A] | list[B]` the items are a union too. So they are collected by their index; None is any index.
        items: dict[int | None, list[Any]] = {None: []}
        values: list[Any] = []
        for member in (member for one in annotations for member in self._members(one)):
            origin, arguments = split(member)
            if (fields := _fields(origin)) is not None:
                classes[origin] = fields
                for argument in arguments:  # of a generic class
                    self._visit([argument], is_nested=True)
            elif origin is tuple and ... not in arguments:
                for index, argument in enumerate(arguments):
                    items.setdefault(index, []).append(argument)
            elif isinstance(origin, type) and issubclass(origin, abc.Mapping):
                values += arguments[1:] or [Any]
            elif isinstance(origin, type):
                items[None] += arguments[:1]
        has_mapping = any(_fields(split(one)[0]) is None for one in values)  # a dict of one class is no catch-all
        self._check_union(classes, has_mapping=has_mapping, is_nested=is_nested)
        below = [[field.annotation] for fields in classes.values() for field in fields.values()]
        below += [found if index is None else found + items[None] for index, found in items.items()]
        for inner in (*below, values):
            self._visit(inner, is_nested=True)

    def _members(self, annotation: Any) -> Iterator[Any]:
        """Like `members_of`, but this sees through what pydantic adds, and leaves out what the program chooses."""
        origin = typing.get_origin(annotation)
        inner: tuple[Any, ...] | None = None
        if origin is typing.Annotated:
            is_chosen = self._by_pydantic and any(map(_chooses, annotation.__metadata__))
            inner = () if is_chosen else (annotation.__origin__,)
        elif origin is typing.Union:
            inner = typing.get_args(annotation)
        elif isinstance(annotation, typing.NewType):
            inner = (annotation.__supertype__,)
        elif type(origin or annotation).__name__ == "TypeAliasType":
            inner = (annotation.__value__,)
            for argument in typing.get_args(annotation):  # of a generic alias
                self._visit([argument], is_nested=True)
        elif isinstance(annotation, typing.TypeVar):
            inner = annotation.__constraints__ or (annotation.__bound__,)
        elif getattr(annotation, "__pydantic_root_model__", False):
            inner = ((_fields(annotation) or {})["root"].annotation,)
        if inner is None:
            yield annotation
        for one in inner or ():
            yield from self._members(one)

    def _check_union(self, classes: dict[type, dict[str, Field]], *, has_mapping: bool, is_nested: bool) -> None:
        """`has_mapping` says that the union also has a plain dict, in which any class may be stored."""
        tags: dict[type, set[str]] = {cls: set() for cls in classes}
        for one, other in combinations(classes, 2):
            if not (names := tags_between(classes[one], classes[other])):
                raise UntaggedUnion(f"no tag tells {name_of(one)} from {name_of(other)}")
            tags[one] |= names
            tags[other] |= names
        if has_mapping and len(classes) == 1:
            ((cls, fields),) = classes.items()
            tags[cls] = set(tags_of(fields))
            if not tags[cls]:
                raise UntaggedUnion(f"no tag tells {name_of(cls)} from a dict")
        for cls, names in tags.items():
            if names and not any(classes[cls][name].required for name in names):
                self._watched.setdefault(cls, []).append(_Member(frozenset(names), classes))
                self._is_nested |= is_nested


def _fields(cls: Any) -> dict[str, Field] | None:
    """The fields of any class that is stored as a JSON object. A pydantic field's annotation has its settings."""
    if is_typed_dict(cls):
        with suppress(NameError):  # a local name, which only pydantic can resolve
            annotations, required = key_types(cls)
            hints = typing.get_type_hints(cls, include_extras=True)
            # A key that may be missing has no default, so it is no tag.
            return {
                key: Field(_annotated(one, hints[key]) if key in required else one | None, key in required)
                for key, one in annotations.items()
            }
        return None
    if not isinstance(cls, type):
        return None
    if hasattr(cls, "model_rebuild") and not getattr(cls, "__pydantic_complete__", True):
        cls.model_rebuild(raise_errors=False)  # resolves the names of classes that were defined after it
    if (fields := fields_of(cls)) is None:
        return None
    settings = getattr(cls, "__pydantic_fields__", {})
    return {
        name: one._replace(annotation=_annotated(one.annotation, settings.get(name))) for name, one in fields.items()
    }


def _annotated(annotation: Any, note: Any) -> Any:
    return typing.Annotated[annotation, note] if _chooses(note) else annotation


def _chooses(note: Any) -> bool:
    """Whether this pydantic annotation picks a union's member with a function of the program's."""
    chooser = getattr(note, "discriminator", None)
    notes = (*getattr(note, "metadata", ()), *getattr(note, "__metadata__", ()))
    return not isinstance(chooser, str | None) or any(map(_chooses, notes))


def _check_untagged(found: JsonObject, member: _Member) -> None:
    problem = f"it lacks the tag {min(member.tags)!r}, and need not be a {name_of(found.cls)}"
    if found.unknown_keys:
        raise ValueError(f"{problem}: it has other fields; let its sender write a tag")
    for rival, fields in member.union.items():
        if rival is not found.cls and _fits_as_well(fields, member.union[found.cls], found.attributes):
            raise ValueError(
                f"{problem}: {name_of(rival)} fits too; remove the tag's default from the class that always had a tag"
            )


def _fits_as_well(theirs: dict[str, Field], ours: dict[str, Field], attributes: set[str]) -> bool:
    """Whether another class has the stored fields with the same types, and needs no more defaults."""
    stored = ours.keys() & attributes
    return (
        len(theirs) <= len(ours)
        and all(name in theirs and theirs[name].annotation == ours[name].annotation for name in stored)
        and all(name in stored for name, field in theirs.items() if field.required)
    )
