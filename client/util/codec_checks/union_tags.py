"""Warns a reader whose union has classes without a tag, where it could take one class for another.

A sender with the same union is refused such a value. One with a newer union, or with a single class, cannot know.
"""

import logging
from collections.abc import Iterator
from itertools import permutations
from typing import Any

from quorumlog.util.codec_checks.classes import fields_of, has_fields, has_tag
from quorumlog.util.codec_checks.dropped_fields import dropped_fields
from quorumlog.util.typed_json import members_of, split

_HINT = 'give each class a tag, such as kind: Literal["paid"] = "paid"'

_log = logging.getLogger("quorumlog")
_warned: set[frozenset[type]] = set()


class UnionCheck:
    """Checks the unions of an annotation at once, and then the values that are read with it."""

    def __init__(self, annotation: Any) -> None:
        self.watched: dict[type, list[type]] = {}
        """The classes without a tag, each with its union, until that has been warned of."""
        for union in _unions(annotation, set()):
            if pairs := [(sent, read) for sent, read in permutations(union, 2) if _accepts(read, sent)]:
                shown = ", ".join(f"{sent.__name__} as {read.__name__}" for sent, read in pairs[:5])
                _warn(union, f"this or an older version of the program could read {shown}")
            else:
                self.watched |= {cls: union for cls in union if not has_tag(cls, union)}

    def check(self, stored: Any, value: Any) -> None:
        """Warn if a watched class was read from a JSON object with fields that it does not know."""
        for cls, _ in dropped_fields(stored, value):
            if union := self.watched.get(cls):
                self.watched = {other: one for other, one in self.watched.items() if one is not union}
                _warn(union, f"a value with unknown fields was read as {cls.__name__}, but may be of a newer class")


def _warn(union: list[type], problem: str) -> None:
    if (key := frozenset(union)) not in _warned:
        _warned.add(key)
        _log.warning("the union %s has no tag: %s; %s", " | ".join(one.__name__ for one in union), problem, _HINT)


def _chooses(note: Any) -> bool:
    """Whether this pydantic annotation picks a union's member with a function of the program's."""
    chooser = getattr(note, "discriminator", None)
    return not isinstance(chooser, str | None) or any(map(_chooses, getattr(note, "metadata", ())))


def _unions(annotation: Any, seen: set[int]) -> Iterator[list[type]]:
    """Yield the classes of each union that has several, at any depth."""
    if id(annotation) in seen or any(map(_chooses, getattr(annotation, "__metadata__", ()))):
        return
    seen.add(id(annotation))
    members = members_of(annotation)
    if len(classes := list(dict.fromkeys(filter(has_fields, members)))) > 1:
        yield classes
    for member in members:
        if hasattr(member, "model_validate_json"):
            inside = [one.annotation for one in getattr(member, "model_fields", {}).values() if not _chooses(one)]
        elif has_fields(member):
            inside = [one.annotation for one in (fields_of(member) or {}).values()]
        else:
            inside = list(split(member)[1])
        for inner in inside:
            yield from _unions(inner, seen)


def _accepts(reader: type, writer: type) -> bool:
    """Whether one class has no tag against another, and finds there all the fields that it requires."""
    ours = fields_of(reader) or {}
    theirs = fields_of(writer) or {}
    if has_tag(reader, [writer]):
        return False
    if getattr(reader, "model_config", {}).get("extra") == "forbid" and theirs.keys() - ours.keys():
        return False
    return all(name in theirs for name, field in ours.items() if field.required)
