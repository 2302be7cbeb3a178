"""Protobuf's JSON form, also of messages that the library refuses, such as an Any of an unknown type."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from google.protobuf.message import DecodeError, Message


def library_json(message: Any) -> Any:
    """Return what the library makes of a message, with fields at their defaults. Raises ValueError if it refuses."""
    from google.protobuf import json_format

    for pool in message.DESCRIPTOR.file.pool, None:  # None has the imported types
        with suppress(TypeError, ValueError, OverflowError, DecodeError, json_format.Error):
            # The second parameter includes fields at their defaults. protobuf 5 renamed it.
            return json_format.MessageToDict(message, True, preserving_proto_field_name=True, descriptor_pool=pool)
    raise ValueError(f"this {message.DESCRIPTOR.full_name} has no JSON form")


def message_json(message: Any) -> Any:
    """Like `library_json`. Only the parts that it refuses are shown as their plain fields."""
    with suppress(ValueError):
        return library_json(message)
    if message.DESCRIPTOR.file.package == "google.protobuf":
        return {field.name: _each(value) for field, value in message.ListFields()}
    (rest := type(message)()).CopyFrom(message)
    inner = {}
    for field, value in message.ListFields():
        if _holds_messages(field):
            inner[f"[{field.full_name}]" if field.is_extension else field.name] = _each(value)
            rest.ClearExtension(field) if field.is_extension else rest.ClearField(field.name)
    return library_json(rest) | inner


def _holds_messages(field: Any) -> bool:
    if (kind := field.message_type) is not None and kind.GetOptions().map_entry:
        kind = kind.fields_by_name["value"].message_type
    return kind is not None


def _each(value: Any) -> Any:
    if isinstance(value, Message):
        return message_json(value)
    if isinstance(value, Mapping):
        return {key: _each(item) for key, item in value.items()}
    return value if isinstance(value, str | bytes | int | float) else [_each(item) for item in value]
