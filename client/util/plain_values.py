"""Turns the objects that codecs return into dicts, lists and scalars, which Arrow can store."""

import dataclasses
from collections import deque
from collections.abc import Mapping, MutableSequence
from contextlib import suppress
from enum import Enum
from typing import Any

from google.protobuf.message import Message

DEPTH_MAX = 24
"""Readers of Arrow and Parquet refuse a schema that is nested much deeper."""

_SCALARS = frozenset({str, bytes, int, float, bool, type(None)})
_TEXT_PACKAGES = frozenset({"ipaddress", "pathlib", "fractions", "pydantic", "pydantic_core"})
_JSON_MESSAGES = frozenset(f"google.protobuf.{name}" for name in ("Struct", "Value", "ListValue", "FieldMask", "Any"))


@dataclasses.dataclass(frozen=True, slots=True)
class Nanoseconds:
    """A protobuf Timestamp or Duration. `datetime` would round it."""

    count: int
    since_epoch: bool


def plain(value: Any, depth: int = DEPTH_MAX) -> Any:
    """Convert a value and its contents, `depth` levels down. An object of an unknown class stays as it is."""
    kind = type(value)
    if kind in _SCALARS or depth < 0:
        return value
    if isinstance(value, Message):
        return _message(value)
    if isinstance(value, Enum):
        return plain(value.value)
    if isinstance(value, Mapping):
        return {plain(key): plain(item, depth - 1) for key, item in value.items()}
    if isinstance(value, tuple):
        return tuple(plain(item, depth - 1) for item in value)
    if isinstance(value, (list, set, frozenset, deque)):
        return [plain(item, depth - 1) for item in value]
    if dataclasses.is_dataclass(kind):
        return {field.name: plain(getattr(value, field.name), depth - 1) for field in dataclasses.fields(kind)}
    if hasattr(value, "model_dump"):
        return plain(value.model_dump())
    return str(value) if kind.__module__.partition(".")[0] in _TEXT_PACKAGES else value


def _message(message: Any) -> Any:
    descriptor = message.DESCRIPTOR
    if descriptor.full_name in ("google.protobuf.Timestamp", "google.protobuf.Duration"):
        return Nanoseconds(message.seconds * 10**9 + message.nanos, descriptor.name == "Timestamp")
    if descriptor.file.name == "google/protobuf/wrappers.proto":
        return message.value
    if descriptor.full_name in _JSON_MESSAGES:
        from google.protobuf.json_format import MessageToDict

        # The second parameter includes fields at their defaults. protobuf 5 renamed it.
        with suppress(TypeError):  # an Any whose type is not imported
            return MessageToDict(message, True, preserving_proto_field_name=True)
    fields = {field: getattr(message, field.name) for field in descriptor.fields if not field.has_presence}
    fields.update(message.ListFields())
    return {f"[{one.full_name}]" if one.is_extension else one.name: _field(one, item) for one, item in fields.items()}


def _field(field: Any, value: Any) -> Any:
    if isinstance(value, Message):
        return _message(value)
    if isinstance(value, Mapping):
        return {key: _field(field.message_type.fields_by_name["value"], item) for key, item in value.items()}
    if isinstance(value, MutableSequence):
        return [_field(field, item) for item in value]
    if field.enum_type is not None:
        known = field.enum_type.values_by_number.get(value)
        return str(value) if known is None else known.name
    return value
