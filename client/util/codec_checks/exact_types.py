"""Tells from a value's types that it will read back, which costs far less than decoding it.

A yes must be certain. A no only means that the value is decoded to find out.
"""

import dataclasses
import typing
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from itertools import combinations
from math import isfinite
from types import NoneType
from typing import Any

from quorumlog.util.codec_checks.classes import fields_of, has_fields, tags_between
from quorumlog.util.typed_json import COLLECTIONS, FROM_TEXT, is_typed_dict, key_types, members_of, split

SCALARS: frozenset[type] = frozenset({str, int, float, bool, NoneType})

_ONLY_STR = frozenset({str})
_TYPES_MAX = 1000
"""A program may make classes without end."""
_CHANGING_KEYS = ("serialization", "post_init", "custom_init", "ser_json", "val_", "str_", "to_", "strip_")
"""How the keys of a pydantic core schema begin that let code or a setting change a value."""

_Test = Callable[[Any], bool]


class ExactTypes:
    """What surely reads back in one place: a codec's whole value, a field, or the items of a collection."""

    def __init__(self, annotation: Any, class_tests: dict[type, _Test] | None = None) -> None:
        self._class_tests = {} if class_tests is None else class_tests
        """Shared by all places of a codec, because a class may contain itself."""
        self._always: set[type] = set()
        """The types that read back, whatever the value."""
        self._tests: dict[type, _Test] = {}
        """The types that read back if their test passes."""
        self._is_untyped = False
        """Any JSON value may stand here. Others take their JSON form, and are decoded once, for the warning."""
        self._untyped_keys: set[type] = {str}
        """The types of key that a dict has had here."""
        members = members_of(annotation)
        if _are_distinct([one for one in members if one is not NoneType]):
            for member in members:
                self._allow(member)

    def holds(self, value: object) -> bool:
        """Whether the value surely reads back, or else only with a change that was already warned of."""
        kind = type(value)
        if kind in self._always:
            return True
        if (test := self._tests.get(kind)) is not None:
            return test(value)
        if self._is_untyped and len(self._always) < _TYPES_MAX:
            self._always.add(kind)
        return False

    def _holds_each(self, values: Iterable[object]) -> bool:
        return self._always.issuperset(map(type, values)) or all(map(self.holds, values))

    def _holds_untyped_dict(self, value: dict[object, object]) -> bool:
        if not _ONLY_STR.issuperset(map(type, value)):
            key_kinds = set(map(type, value))
            is_new = not key_kinds <= self._untyped_keys
            self._untyped_keys |= key_kinds
            if is_new or len(key_kinds) > 1:  # 1 and "1" would become one key
                return False
        return self._holds_each(value.values())

    def _inner(self, annotation: Any) -> ExactTypes:
        return ExactTypes(annotation, self._class_tests)

    def _allow(self, annotation: Any) -> None:
        origin, arguments = split(annotation)
        if origin in (Any, object):
            self._is_untyped = True
            self._always |= SCALARS - {float}
            self._tests |= {float: isfinite, list: self._holds_each, dict: self._holds_untyped_dict}
        elif origin is float:
            self._always.add(int)
            self._tests[float] = isfinite  # pydantic writes null for the others
        elif origin in SCALARS or origin in FROM_TEXT:
            self._always.add(origin)
        elif origin is typing.Literal:
            if len(set(map(type, arguments))) == 1:
                self._tests[type(arguments[0])] = arguments.__contains__
        elif isinstance(origin, type) and issubclass(origin, Enum):
            if all(type(member.value) in (str, int) for member in origin):
                self._always.add(origin)
        elif has_fields(origin):
            if _only_assigns(origin):
                self._tests[origin] = self._class_tests.get(origin) or self._class_test(origin)
        elif is_typed_dict(origin):
            self._tests[dict] = self._class_tests.get(origin) or self._typed_dict_test(origin)
        elif origin is tuple and arguments and ... not in arguments:
            items = [self._inner(one) for one in arguments]
            self._tests[tuple] = lambda value: (
                len(value) == len(items) and all(map(ExactTypes.holds, items, value, strict=False))
            )
        elif origin in COLLECTIONS:
            self._tests[COLLECTIONS[origin]] = self._inner(arguments[0] if arguments else Any)._holds_each
        elif origin in (dict, Mapping):
            self._tests[dict] = self._dict_test(*arguments or (Any, Any))

    def _class_test(self, cls: type) -> _Test:
        def test(value: Any) -> bool:
            stored = getattr(value, "__dict__", ())  # reading a deprecated field as an attribute would warn
            for name, field in fields:
                item = stored[name] if name in stored else getattr(value, name, None)  # type: ignore[call-overload]
                if type(item) not in field._always and not field.holds(item):
                    return False
            return not (allows_extras and value.__pydantic_extra__)

        self._class_tests[cls] = test  # before its fields, which may refer to it
        allows_extras = getattr(cls, "model_config", {}).get("extra") == "allow"
        fields = [(name, self._inner(one.annotation)) for name, one in (fields_of(cls) or {}).items()]
        return test

    def _typed_dict_test(self, cls: type) -> _Test:
        def test(value: dict[str, object]) -> bool:
            has_its_keys = required <= value.keys() <= items.keys()
            return has_its_keys and all(items[key].holds(item) for key, item in value.items())

        self._class_tests[cls] = test  # before its keys, which may refer to it
        annotations, required = key_types(cls)
        items = {key: self._inner(annotation) for key, annotation in annotations.items()}
        return test

    def _dict_test(self, key: Any, item: Any) -> _Test:
        key_kinds = {key} if key in (str, int) else {str} if key is Any else set()
        items = self._inner(item)
        return lambda value: key_kinds.issuperset(map(type, value)) and items._holds_each(value.values())


def _are_distinct(members: list[Any]) -> bool:
    """Whether no member of a union can be taken for another."""
    if len(members) <= 1 or all(one in (str, int, float, bool) for one in members):
        return True
    if not all(map(has_fields, members)):
        return False
    return all(tags_between(fields_of(one) or {}, fields_of(other) or {}) for one, other in combinations(members, 2))


def _only_assigns(cls: Any) -> bool:
    """Whether making an object runs no code of the class. For a pydantic model, `is_plain_schema` tells that."""
    if hasattr(cls, "model_validate_json"):
        return True
    code = getattr(cls.__init__, "__code__", None)
    if code is None or code.co_qualname.partition(".")[0] != "__create_fn__":  # not the one that `dataclass` writes
        return False
    fields = dataclasses.fields(cls)
    return (
        all(field.init for field in fields)
        and code.co_argcount + code.co_kwonlyargcount == 1 + len(fields)  # no InitVar
        and not hasattr(cls, "__post_init__")
        and (cls.__dataclass_params__.frozen or cls.__setattr__ is object.__setattr__)
        and not any(isinstance(getattr(cls, field.name, None), property) for field in fields)
    )


def is_plain_schema(schema: Any) -> bool:
    """Whether a pydantic core schema has no validator, serializer or setting that may change a value."""
    if isinstance(schema, list | tuple):
        return all(map(is_plain_schema, schema))
    if not isinstance(schema, dict):
        return True
    kind = schema.get("type")
    if not isinstance(kind, str):  # fields by their names, or the choices of a union by their tags
        return all(map(is_plain_schema, schema.values()))
    settings = {**schema, **schema.get("config", {})}
    settings.pop("serialization_alias", None)
    return (
        not kind.startswith("function")
        and not callable(schema.get("discriminator"))
        and not any(value and key.startswith(_CHANGING_KEYS) for key, value in settings.items())
        and all(is_plain_schema(inner) for key, inner in schema.items() if key not in ("metadata", "default"))
    )
