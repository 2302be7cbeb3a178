"""Converts a protobuf message to JSON values, even if the library refuses a part, such as an Any of an unknown type."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from google.protobuf.message import DecodeError, Message


def library_json(message: Any) -> Any:
    """Convert with the library's `MessageToDict`, including fields at their defaults. Raises ValueError if it fails."""
    from google.protobuf import json_format

    for pool in message.DESCRIPTOR.file.pool, None:  # None is the default pool, with the types of imported modules
        with suppress(TypeError, ValueError, OverflowError, DecodeError, json_format.Error):
            # The second parameter includes fields at their defaults. protobuf 5 renamed it.
            return json_format.MessageToDict(message, True, preserving_proto_field_name=True, descriptor_pool=pool)
    raise ValueError(f"this {message.DESCRIPTOR.full_name} has no JSON form")


def message_json(message: Any) -> Any:
    """Like `library_json`, but never refuses: a part that the library cannot convert is shown as its plain fields."""
    with suppress(ValueError):
        return library_json(message)
    if message.DESCRIPTOR.file.package == "google.protobuf":  # a type with a special JSON form, such as Any
        return {field.name: _value_json(value) for field, value in message.ListFields()}
    # The refused part is in a nested message. Convert those one by one, and leave the other fields to the library.
    scalars = type(message)()
    scalars.CopyFrom(message)
    nested = {}
    for field, value in message.ListFields():
        if not _holds_messages(field):
            continue
        if field.is_extension:
            nested[f"[{field.full_name}]"] = _value_json(value)
            scalars.ClearExtension(field)
        else:
            nested[field.name] = _value_json(value)
            scalars.ClearField(field.name)
    return library_json(scalars) | nested


def _holds_messages(field: Any) -> bool:
    kind = field.message_type
    if kind is not None and kind.GetOptions().map_entry:
        kind = kind.fields_by_name["value"].message_type
    return kind is not None


def _value_json(value: Any) -> Any:
    """Convert the value of a field: a message, a map, a scalar or a repeated field."""
    if isinstance(value, Message):
        return message_json(value)
    if isinstance(value, Mapping):
        return {key: _value_json(item) for key, item in value.items()}
    return value if isinstance(value, str | bytes | int | float) else [_value_json(item) for item in value]
