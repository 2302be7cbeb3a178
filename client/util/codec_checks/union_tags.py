"""Warns of unions whose classes have no tag, where a reader could take one class for another.

Readers ignore unknown fields, so that a class can grow. Without a tag, a new class looks like a grown one.
"""

import dataclasses
import logging
import typing
from collections.abc import Iterator
from functools import lru_cache
from itertools import permutations
from typing import Any, NamedTuple

from quorumlog.util.codec_checks.round_trip import CONFUSED, may_read
from quorumlog.util.typed_json import field_types, members_of, split

_HINT = 'give each class a tag, such as kind: Literal["paid"] = "paid"'

_log = logging.getLogger("quorumlog")
_warned: set[frozenset[type]] = set()


class _Field(NamedTuple):
    attribute: str
    annotation: Any
    required: bool


class UnionCheck:
    """Checks the unions of an annotation at once, and then the values that are read with it."""

    def __init__(self, annotation: Any) -> None:
        self.watched: dict[type, list[type]] = {}
        """The classes without a tag, each with its union, until that has been warned of."""
        for union in _unions(annotation, set()):
            if pairs := [(sent, read) for sent, read in permutations(union, 2) if _accepts(read, sent)]:
                CONFUSED.update(pair for pair in pairs if len({frozenset(_fields(one) or ()) for one in pair}) == 1)
                shown = ", ".join(f"{sent.__name__} as {read.__name__}" for sent, read in pairs[:5])
                _warn(union, f"this or an older version of the program could read {shown}")
            else:
                self.watched |= {cls: union for cls in union if not _has_tag(cls, union)}

    def check(self, stored: Any, value: Any) -> None:
        """Warn if a watched class was read from a JSON object with fields that it does not know."""
        kind: Any = type(value)
        parts: Any = ()
        if getattr(kind, "__pydantic_root_model__", False):
            parts = [(stored, value.root)]
        elif type(stored) is list and isinstance(value, list | tuple):
            parts = zip(stored, value, strict=False)
        elif type(stored) is dict and isinstance(value, dict):
            parts = zip(stored.values(), value.values(), strict=False)
        elif type(stored) is dict and (fields := _fields(kind)) is not None:
            if not stored.keys() <= fields.keys() and (union := self.watched.get(kind)):
                self.watched = {cls: one for cls, one in self.watched.items() if one is not union}
                _warn(union, f"a value with unknown fields was read as {kind.__name__}, but may be of a newer class")
            for name, item in stored.items():
                if type(item) in (dict, list) and name in fields:
                    self.check(item, getattr(value, fields[name].attribute, None))
        for item, part in parts:
            if type(item) in (dict, list):
                self.check(item, part)


def _warn(union: list[type], problem: str) -> None:
    if (key := frozenset(union)) not in _warned:
        _warned.add(key)
        _log.warning("the union %s has no tag: %s; %s", " | ".join(one.__name__ for one in union), problem, _HINT)


@lru_cache(maxsize=1024)
def _fields(cls: Any) -> dict[str, _Field] | None:
    """The fields of a dataclass or pydantic model, by their names in JSON. None for other classes."""
    if hasattr(cls, "model_validate_json"):
        return {
            one.serialization_alias or name: _Field(name, Any if _chooses(one) else one.annotation, one.is_required())
            for name, one in getattr(cls, "model_fields", {}).items()
        }
    try:
        fields, types = dataclasses.fields(cls), field_types(cls)
    except (TypeError, NameError):  # pydantic can also resolve local names
        return None
    missing = dataclasses.MISSING
    return {
        one.name: _Field(one.name, types[one.name], one.init and one.default is missing is one.default_factory)
        for one in fields
    }


def _chooses(note: Any) -> bool:
    """Whether this pydantic annotation picks a union's member with a function of the program's."""
    chooser = getattr(note, "discriminator", None)
    return not isinstance(chooser, str | None) or any(map(_chooses, getattr(note, "metadata", ())))


def _is_class(annotation: Any) -> bool:
    return isinstance(annotation, type) and _fields(annotation) is not None


def _unions(annotation: Any, seen: set[int]) -> Iterator[list[type]]:
    """Yield the classes of each union that has several, at any depth."""
    if id(annotation) in seen or any(map(_chooses, getattr(annotation, "__metadata__", ()))):
        return
    seen.add(id(annotation))
    members = members_of(annotation)
    if len(classes := list(dict.fromkeys(filter(_is_class, members)))) > 1:
        yield classes
    for member in members:
        fields = _fields(member) if _is_class(member) else None
        for inner in split(member)[1] if fields is None else [one.annotation for one in fields.values()]:
            yield from _unions(inner, seen)


def _accepts(reader: Any, writer: Any, depth: int = 3) -> bool:
    """Whether one class would read what another has written."""
    ours, theirs = _fields(reader) or {}, _fields(writer) or {}
    if getattr(reader, "model_config", {}).get("extra") == "forbid" and theirs.keys() - ours.keys():
        return False
    return all(
        _fits(one.annotation, theirs[name].annotation, depth) if name in theirs else not one.required
        for name, one in ours.items()
    )


def _fits(reader: Any, writer: Any, depth: int) -> bool:
    if depth and _is_class(reader) and _is_class(writer):
        return _accepts(reader, writer, depth - 1)
    try:
        return may_read(reader, writer, fields=False)
    except (TypeError, AttributeError):  # a type that only pydantic knows
        return True


def _has_tag(cls: type, union: list[type]) -> bool:
    """A tag is a Literal field whose values no other class of the union has."""
    others = [_fields(other) or {} for other in union if other is not cls]
    return any(
        split(one.annotation)[0] is typing.Literal
        and not any(name in other and _fits(one.annotation, other[name].annotation, 0) for other in others)
        and (len(split(one.annotation)[1]) == 1 or all(name in other for other in others))
        for name, one in (_fields(cls) or {}).items()
    )
