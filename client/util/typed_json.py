"""Converts between dataclasses and JSON values by their type annotations, without a dependency."""

import base64
import dataclasses
import types
import typing
from collections import abc
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Any
from uuid import UUID

Reader = abc.Callable[[Any], Any]

_FROM_TEXT: dict[object, Reader] = {
    datetime: datetime.fromisoformat,
    date: date.fromisoformat,
    time: time.fromisoformat,
    UUID: UUID,
    Decimal: Decimal,
    bytes: partial(base64.b64decode, validate=True),
}
_COLLECTIONS: dict[object, Reader] = {list: list, abc.Sequence: list, tuple: tuple, set: set, frozenset: frozenset}
_REJECTIONS = (TypeError, ValueError, ArithmeticError)


def to_json(value: object) -> object:
    """The `default` function for `json.dumps`."""
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, (UUID, Decimal)):
        return str(value)
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, (set, frozenset)):
        return sorted(value, key=repr)  # the same in every process, so that equal keys go to the same partition
    raise TypeError(f"{type(value).__name__} cannot be written as JSON")


def reader_for(annotation: Any, known: dict[object, Reader] | None = None) -> Reader:
    """Return a function that checks a JSON value and converts it. Raises TypeError for an unsupported annotation."""
    known = {} if known is None else known
    origin, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if origin in (Any, object):
        return lambda value: value
    if origin in (str, int, bool, types.NoneType):
        return partial(_expect, origin)
    if origin is float:
        return lambda value: value if type(value) is int else _expect(float, value)
    if origin in _FROM_TEXT:
        return lambda value: _FROM_TEXT[origin](_expect(str, value))
    if origin is typing.Literal:
        return partial(_one_of, arguments)
    if isinstance(origin, typing.NewType):
        return reader_for(origin.__supertype__, known)
    if isinstance(origin, type) and issubclass(origin, Enum):
        return origin
    if dataclasses.is_dataclass(origin):
        return known.get(origin) or _dataclass_reader(origin, known)
    readers = [reader_for(argument, known) for argument in arguments or (Any, Any) if argument is not ...]
    if origin in (typing.Union, types.UnionType):
        return partial(_first_match, readers)
    if origin is tuple and arguments and ... not in arguments:
        return lambda value: tuple(read(item) for read, item in zip(readers, _expect(list, value), strict=True))
    if origin in _COLLECTIONS:
        return lambda value: _COLLECTIONS[origin](map(readers[0], _expect(list, value)))
    if origin in (dict, abc.Mapping) and (not arguments or arguments[0] in (str, int, Any)):
        read_key: Reader = int if arguments and arguments[0] is int else str
        return lambda value: {read_key(key): readers[1](item) for key, item in _expect(dict, value).items()}
    raise TypeError(f"fields of type {annotation!r} are not supported")


def _dataclass_reader(cls: Any, known: dict[object, Reader]) -> Reader:
    def read(value: Any) -> Any:
        fields = {}
        for name, item in _expect(dict, value).items():
            if name in readers:  # a newer producer may have added others
                try:
                    fields[name] = readers[name](item)
                except _REJECTIONS as error:
                    raise ValueError(f"{name}: {error}") from None
        computed = {name: fields.pop(name) for name in not_in_init if name in fields}
        result = cls(**fields)
        for name, item in computed.items():
            object.__setattr__(result, name, item)
        return result

    known[cls] = read  # before its fields, which may refer to it
    annotations = typing.get_type_hints(cls)
    readers = {field.name: reader_for(annotations[field.name], known) for field in dataclasses.fields(cls)}
    not_in_init = [field.name for field in dataclasses.fields(cls) if not field.init]
    return read


def _expect(kind: type, value: Any) -> Any:
    if type(value) is not kind:
        raise TypeError(f"expected {kind.__name__}, got {type(value).__name__}")
    return value


def _one_of(choices: tuple[object, ...], value: object) -> object:
    if value not in choices:
        raise ValueError(f"expected one of {choices!r}")
    return value


def _first_match(readers: list[Reader], value: object) -> Any:
    errors = []
    for read in readers:
        try:
            return read(value)
        except _REJECTIONS as error:
            errors.append(str(error))
    raise ValueError("; or ".join(errors))
