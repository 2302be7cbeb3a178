"""Converts between dataclasses or TypedDicts and JSON values by their type annotations, without a dependency."""

import base64
import dataclasses
import json
import types
import typing
from collections import abc
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from typing import Any
from uuid import UUID

from quorumlog.util.aliases import init_keywords
from quorumlog.util.iso_durations import format_duration, read_duration

Reader = abc.Callable[[Any], Any]

FROM_TEXT: dict[object, Reader] = {
    datetime: datetime.fromisoformat,
    date: date.fromisoformat,
    time: time.fromisoformat,
    timedelta: read_duration,
    UUID: UUID,
    Decimal: Decimal,
    bytes: partial(base64.b64decode, validate=True),
}
COLLECTIONS: dict[object, type] = {list: list, abc.Sequence: list, tuple: tuple, set: set, frozenset: frozenset}
_QUALIFIERS = ("Required", "NotRequired", "ReadOnly")
_REJECTIONS = (TypeError, ValueError, ArithmeticError)


def to_json(value: object) -> object:
    """The `default` function for `json.dumps`."""
    kind: type = type(value)
    if (names := _field_names(kind)) is not None:
        return {name: getattr(value, name) for name in names}
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, (UUID, Decimal)):
        return str(value)
    if isinstance(value, timedelta):
        return format_duration(value)
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, (set, frozenset)):
        return sorted(value, key=repr)  # the same in every process, so that equal keys go to the same partition
    raise TypeError(f"{type(value).__name__} cannot be written as JSON")


dumps = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False, default=to_json).encode


@lru_cache(maxsize=1024)
def _field_names(cls: type) -> tuple[str, ...] | None:
    return tuple(field.name for field in dataclasses.fields(cls)) if dataclasses.is_dataclass(cls) else None


@lru_cache(maxsize=1024)
def field_types(cls: Any) -> dict[str, Any]:
    """The annotation of each field of a dataclass. Raises NameError if one cannot be resolved."""
    annotations = typing.get_type_hints(cls)
    return {field.name: annotations[field.name] for field in dataclasses.fields(cls)}


def is_typed_dict(annotation: Any) -> bool:
    """Unlike `typing.is_typeddict`, this also knows those of `typing_extensions`."""
    return isinstance(annotation, type) and issubclass(annotation, dict) and hasattr(annotation, "__required_keys__")


@lru_cache(maxsize=1024)
def key_types(cls: Any) -> tuple[dict[str, Any], frozenset[str]]:
    """The annotation of each key of a TypedDict, and the required keys."""
    types_by_key, required = {}, set(cls.__required_keys__)  # which is wrong where annotations are strings
    for key, hint in typing.get_type_hints(cls, include_extras=True).items():
        annotation = _unwrap(hint)
        while (qualifier := getattr(typing.get_origin(annotation), "_name", None)) in _QUALIFIERS:
            if qualifier != "ReadOnly":
                (required.add if qualifier == "Required" else required.discard)(key)
            annotation = _unwrap(annotation.__args__[0])
        types_by_key[key] = annotation
    return types_by_key, frozenset(required)


def _unwrap(annotation: Any) -> Any:
    if isinstance(annotation, typing.NewType):
        return _unwrap(annotation.__supertype__)
    if type(annotation).__name__ == "TypeAliasType":  # of the `type` statement, or of `typing_extensions`
        return _unwrap(annotation.__value__)
    if typing.get_origin(annotation) is typing.Annotated:
        return _unwrap(annotation.__origin__)
    return types.NoneType if annotation is None else annotation


def split(annotation: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return `list` and `(int,)` for `list[int]`, or for an alias of it."""
    annotation = _unwrap(annotation)
    return typing.get_origin(annotation) or annotation, typing.get_args(annotation)


def members_of(annotation: Any) -> list[Any]:
    """The members of a union. Any other annotation is its own only member."""
    origin, arguments = split(annotation)
    if origin in (typing.Union, types.UnionType):
        return [member for argument in arguments for member in members_of(argument)]
    return [_unwrap(annotation)]


def reader_for(annotation: Any, known: dict[object, Reader] | None = None) -> Reader:
    """Return a function that checks a JSON value and converts it. Raises TypeError for an unsupported annotation."""
    known = {} if known is None else known
    origin, arguments = split(annotation)
    if origin in (Any, object):
        return lambda value: value
    if origin in (str, int, bool, types.NoneType):
        return partial(_expect, origin)
    if origin is float:
        return lambda value: value if type(value) is int else _expect(float, value)
    if origin in FROM_TEXT:
        return lambda value: FROM_TEXT[origin](_expect(str, value))
    if origin is typing.Literal:
        return partial(_one_of, arguments, json.loads(dumps(arguments)))
    if origin in (typing.Union, types.UnionType):
        return _union_reader(members_of(annotation), known)
    if isinstance(origin, type) and issubclass(origin, Enum):
        return origin
    if dataclasses.is_dataclass(origin):
        return known.get(origin) or _dataclass_reader(origin, known)
    if is_typed_dict(origin):
        return known.get(origin) or _typed_dict_reader(origin, known)
    readers = [reader_for(argument, known) for argument in arguments or (Any, Any) if argument is not ...]
    if origin is tuple and arguments and ... not in arguments:
        return lambda value: tuple(read(item) for read, item in zip(readers, _expect(list, value), strict=True))
    if origin in COLLECTIONS:
        return lambda value: COLLECTIONS[origin](map(readers[0], _expect(list, value)))
    if origin in (dict, abc.Mapping) and (not arguments or arguments[0] in (str, int, Any)):
        read_key: Reader = int if arguments and arguments[0] is int else str
        return lambda value: {read_key(key): readers[1](item) for key, item in _expect(dict, value).items()}
    raise TypeError(f"fields of type {annotation!r} are not supported")


def _dataclass_reader(cls: Any, known: dict[object, Reader]) -> Reader:
    def read(value: Any) -> Any:
        fields = _read_fields(readers, value)
        computed = {name: fields.pop(name) for name in not_in_init if name in fields}
        result = cls(**{keywords.get(name, name): item for name, item in fields.items()} if keywords else fields)
        for name, item in computed.items():
            object.__setattr__(result, name, item)
        return result

    known[cls] = read  # before its fields, which may refer to it
    readers = {name: reader_for(annotation, known) for name, annotation in field_types(cls).items()}
    not_in_init = [field.name for field in dataclasses.fields(cls) if not field.init]
    keywords = init_keywords(cls)
    return read


def _typed_dict_reader(cls: Any, known: dict[object, Reader]) -> Reader:
    def read(value: Any) -> Any:
        fields = _read_fields(readers, value)
        if missing := required - fields.keys():
            raise ValueError(f"{min(missing)}: missing")
        return value | fields  # a dict has room for unknown keys

    known[cls] = read  # before its keys, which may refer to it
    annotations, required = key_types(cls)
    readers = {name: reader_for(annotation, known) for name, annotation in annotations.items()}
    return read


def _read_fields(readers: dict[str, Reader], value: Any) -> dict[str, Any]:
    fields = {}
    for name, item in _expect(dict, value).items():
        if name in readers:  # a newer producer may have added others
            try:
                fields[name] = readers[name](item)
            except _REJECTIONS as error:
                raise ValueError(f"{name}: {error}") from None
    return fields


def _expect(kind: type, value: Any) -> Any:
    if type(value) is not kind:
        raise TypeError(f"expected {kind.__name__}, got {type(value).__name__}")
    return value


def _one_of(choices: tuple[object, ...], stored: list[object], value: object) -> object:
    if value not in stored:
        raise ValueError(f"expected one of {choices!r}")
    choice = choices[stored.index(value)]
    return choice if isinstance(choice, Enum | bytes) else value


def _union_reader(members: list[Any], known: dict[object, Reader]) -> Reader:
    readers = [reader_for(member, known) for member in members]
    has_rivals = sum(member not in (str, int, float, bool, types.NoneType) for member in members) > 1
    by_fields: dict[frozenset[str], list[Reader]] = {}
    keys: dict[Reader, abc.Set[str]] = {}
    for member, reader in zip(members, readers, strict=True):
        if is_typed_dict(member):
            keys[reader] = key_types(member)[0].keys()
        elif isinstance(member, type) and (names := _field_names(member)) is not None:
            by_fields.setdefault(frozenset(names), []).append(reader)
    orders = {names: list(dict.fromkeys(exact + readers)) for names, exact in by_fields.items()}

    def read(value: Any) -> Any:
        """Choose the member that drops the fewest fields, then the one that needs the fewest defaults."""
        errors, results = [], []
        for reader in orders.get(frozenset(value), readers) if type(value) is dict else readers:
            try:
                result = reader(value)
            except Exception as error:  # noqa: BLE001 - a member's own validation may raise anything
                errors.append(str(error))
                continue
            if not has_rivals:
                return result
            misfit = _misfit(value, result)
            if reader in keys:
                misfit = misfit[0] + len(value.keys() - keys[reader]), misfit[1]
            if not any(misfit):
                return result
            results.append((misfit, result))
        if not results:
            raise ValueError("; or ".join(errors))
        return min(results, key=lambda one: one[0])[1]

    return read


def _misfit(value: Any, result: Any) -> tuple[int, int]:
    """Count the fields of a JSON value that `result` has dropped, and those that it has filled with defaults."""
    dropped = defaults = 0
    kind: type = type(result)
    pairs: list[tuple[Any, Any]] = []
    if type(value) is dict and (names := _field_names(kind)) is not None:
        pairs = [(value[name], getattr(result, name, None)) for name in names if name in value]
        dropped, defaults = len(value) - len(pairs), len(names) - len(pairs)
    elif isinstance(value, dict) and isinstance(result, dict):
        pairs = list(zip(value.values(), result.values(), strict=False))
    elif type(value) is list and kind in (list, tuple, set, frozenset):
        pairs = list(zip(value, result if kind in (list, tuple) else sorted(result, key=repr), strict=False))
    for item, read in pairs:
        if item is not read:
            inner = _misfit(item, read)
            dropped, defaults = dropped + inner[0], defaults + inner[1]
    return dropped, defaults
