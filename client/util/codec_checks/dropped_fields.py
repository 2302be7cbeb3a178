"""Warns when the reply to a request loses data, because the class that it is decoded into lacks some of its fields."""

import dataclasses
import json
import logging
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

from quorumlog.util.aliases import paths_of

_NAMES_SHOWN = 5
_NAME_CHARACTERS = 40

_log = logging.getLogger("quorumlog")
_warned: set[type] = set()


class JsonObject(NamedTuple):
    """A JSON object that was decoded as a dataclass or pydantic model."""

    cls: type
    attributes: set[str]
    """The fields of the class that the object has."""
    unknown_keys: set[str]
    """The keys of the object that the class lacks."""


def warn_of_dropped(data: bytes, value: Any) -> None:
    """Compare a value with the JSON or protobuf that it was decoded from. Warns once for each class."""
    if hasattr(value, "DiscardUnknownFields"):  # a protobuf message
        known = type(value).FromString(data)
        known.DiscardUnknownFields()
        if known.ByteSize() < value.ByteSize():
            _warn(type(value), fields="some")  # protobuf does not send the names of fields
    elif not isinstance(value, str | bytes):
        with suppress(ValueError, RecursionError):  # pydantic may have decoded JSON that `json` refuses
            for cls, _, names in json_objects(json.loads(data), value):
                if names:
                    _warn(cls, ", ".join(repr(name[:_NAME_CHARACTERS]) for name in sorted(names)[:_NAMES_SHOWN]))


def check_same_class(data: bytes, value: Any) -> None:
    """Raise ValueError if the JSON has other fields than the value's class. A newer version would only have more."""
    kind: Any = type(value)
    attributes = _attributes(kind)
    stored = None
    with suppress(ValueError, RecursionError):
        stored = None if attributes is None else json.loads(data)
    if attributes is None or type(stored) is not dict or stored.keys() <= attributes.keys():
        return
    if defaulted := set(attributes.values()) - {attributes.get(key) for key in stored} - {""}:
        raise ValueError(f"it is no {kind.__name__}: it has other fields, and lacks {min(defaulted)!r}")


def _warn(cls: type, fields: str) -> None:
    if cls not in _warned:
        _warned.add(cls)
        _log.warning(
            "a reply was decoded as %s, which lacks fields that it has (%s); set reply_codec to what the worker sends",
            cls.__name__,
            fields,
        )


def json_objects(stored: Any, value: Any, *, may_have_aliases: bool = False) -> Iterator[JsonObject]:
    """Walk the parsed JSON `stored` beside the decoded `value`. Yield each object of a class, outer ones first.

    `may_have_aliases` says that pydantic may have given a dataclass's fields aliases. Then names cannot be compared,
    so a dataclass has unknown keys only if the JSON has more keys than it has fields.
    """
    kind: Any = type(value)
    if hasattr(kind, "model_config"):  # a pydantic model, whose aliases also apply to the dataclasses in it
        may_have_aliases = bool(kind.model_config.get("alias_generator"))
    is_pydantic_dataclass = hasattr(kind, "__pydantic_decorators__") and dataclasses.is_dataclass(kind)
    may_have_aliases |= is_pydantic_dataclass
    parts: Any = ()  # the children to compare next, as pairs of JSON and decoded value
    if getattr(kind, "__pydantic_root_model__", False):
        parts = [(stored, value.root)]
    elif type(stored) is dict and (attributes := _attributes(kind)) is not None:
        extras = getattr(value, "model_extra", None) or {}
        unknown_keys = stored.keys() - attributes.keys() - extras.keys()
        keys_may_be_aliases = may_have_aliases and dataclasses.is_dataclass(kind) and len(stored) <= len(attributes)
        if unknown_keys and keys_may_be_aliases:
            yield JsonObject(kind, set(attributes.values()), set())
        else:
            yield JsonObject(kind, {attributes[key] for key in stored if key in attributes}, unknown_keys)
        parts = [(item, getattr(value, attributes[key], None)) for key, item in stored.items() if key in attributes]
    elif type(stored) is dict and isinstance(value, dict):
        parts = zip(stored.values(), value.values(), strict=False)
    elif type(stored) is list and isinstance(value, list | tuple | deque):
        parts = zip(stored, value, strict=False)
    for item, part in parts:
        if type(item) in (dict, list):
            yield from json_objects(item, part, may_have_aliases=may_have_aliases)


@lru_cache(maxsize=1024)
def _attributes(cls: Any) -> dict[str, str] | None:
    """Map each JSON key that a dataclass or pydantic model knows to its attribute. None for other classes.

    The attribute is "" for a key that only begins a longer alias path.
    """
    if dataclasses.is_dataclass(cls):
        return {field.name: field.name for field in dataclasses.fields(cls)}
    if not hasattr(cls, "model_fields"):
        return None
    attributes = {one.alias or name: name for name, one in cls.model_computed_fields.items()}
    by_name = cls.model_config.get("validate_by_name") or cls.model_config.get("populate_by_name")
    for name, field in cls.model_fields.items():
        paths = paths_of(field.validation_alias)
        attributes |= {str(path[0]): name if len(path) == 1 else "" for path in paths}
        attributes[field.serialization_alias or name] = name
        if by_name or not paths:
            attributes[name] = name
    return attributes
