"""The lines that `LogHandler` sends unless the program sets a formatter."""

import dataclasses
import json
import logging
import math
import numbers
import re
from collections import deque
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from typing import Any, override
from uuid import UUID

from pythonjsonlogger.core import merge_record_extra
from pythonjsonlogger.defaults import bytes_default
from pythonjsonlogger.json import JsonFormatter

OWN_FIELDS = frozenset(("time", "level", "logger", "message", "exception", "stack"))
_SURROGATE = re.compile("[\ud800-\udfff]")
_DEPTH_MAX = 100
_INTEGER_BITS_MAX = 14_000
"""Python refuses to write an integer of more than 4300 digits."""
_SENT_AS_TEXT = (Decimal, UUID, timedelta, PurePath, IPv4Address, IPv6Address, IPv4Network, IPv6Network)
_CELERY_LOGGERS = ("celery.app.trace", "celery.worker.strategy")
"""Their extra field `data` has the text of a task's arguments, which Celery keeps out of its own lines."""
# The first lines of what `logging.Formatter` appends to a message.
_EXCEPTION = re.compile(r"\n(?=(?:  \+ Exception Group )?Traceback \(most recent call last\):\n)")
_STACK = re.compile(r"\n(?=Stack \(most recent call last\):\n)")

_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


class JsonLineFormatter(JsonFormatter):
    """Formats a record as one JSON object that strict parsers accept, with only the plain data of its fields."""

    @override
    def add_fields(self, log_data: dict[str, Any], record: logging.LogRecord, message_dict: dict[str, Any]) -> None:
        """`message_dict` has the formatted tracebacks, and the items of a dict that was logged as the message."""
        log_data["time"] = datetime.fromtimestamp(record.created, UTC).isoformat("T", "microseconds")
        log_data["level"] = record.levelname
        log_data["logger"] = record.name
        log_data["message"] = message_dict.pop("message", record.message)
        if "exc_info" in message_dict:
            log_data["exception"] = message_dict.pop("exc_info")
        if "stack_info" in message_dict:
            log_data["stack"] = message_dict.pop("stack_info")
        if record.args is None:  # a `QueueHandler` has merged the arguments and tracebacks into the message
            _split_message(log_data, "stack", _STACK)
            _split_message(log_data, "exception", _EXCEPTION)
        extra = merge_record_extra(record, {}, self.reserved_attrs)
        if record.name in _CELERY_LOGGERS and isinstance(task := extra.get("data"), dict):
            extra["data"] = {name: value for name, value in task.items() if name not in ("args", "kwargs")}
        for fields in message_dict, extra:
            for name, value in fields.items():
                while name in log_data or name in OWN_FIELDS:
                    name = f"extra_{name}"
                log_data[name] = value

    @override
    def jsonify_log_record(self, log_data: dict[str, Any]) -> str:
        return json_text(_plain(log_data, ()))


def _split_message(log_data: dict[str, Any], name: str, beginning: re.Pattern[str]) -> None:
    """Move the message's end, from `beginning` on, to the field `name`."""
    message = log_data["message"]
    if name not in log_data and isinstance(message, str) and (found := beginning.search(message)):
        log_data["message"] = message[: found.start()]
        log_data[name] = message[found.end() :]


def json_text(value: object) -> str:
    """Write JSON's own types as text that can be encoded in UTF-8."""
    text = _encode(value)
    if text.isascii():
        return text
    # As text, and not as a JSON escape, which PostgreSQL, DuckDB and orjson would refuse.
    return _SURROGATE.sub(lambda found: f"\\\\u{ord(found[0]):04x}", text)


def _plain(value: Any, parents: tuple[int, ...]) -> object:
    """Return `value` in JSON's own types. `parents` has the ids of its containers.

    An object that is not plain data becomes the name of its class. Its text may hold secrets, as a request's does.
    """
    kind = type(value)  # `isinstance` would make a lazy proxy, such as Django's `request.user`, load its object
    if value is None or kind is bool or issubclass(kind, str):
        return value
    if id(value) in parents or len(parents) >= _DEPTH_MAX:
        return "..."
    try:
        converted: object = _scalar(value, kind)
        if converted is None:
            converted = _contents(value, kind, (*parents, id(value)))
    except Exception:  # noqa: BLE001 - this runs methods of the program's objects
        converted = None
    return f"<{kind.__name__}>" if converted is None else converted


def _scalar(value: Any, kind: type) -> str | float | None:
    """Return None unless the value is a single number, time, id or the like."""
    if issubclass(kind, numbers.Integral):
        return int(value) if int(value).bit_length() <= _INTEGER_BITS_MAX else None
    if issubclass(kind, numbers.Real):
        return float(value) if math.isfinite(value) else str(float(value))
    if issubclass(kind, (date, time)):
        return str(value.isoformat())
    if issubclass(kind, (bytes, bytearray)):
        return bytes_default(value)
    return str(value) if issubclass(kind, _SENT_AS_TEXT) else None


def _contents(value: Any, kind: type, parents: tuple[int, ...]) -> object:
    """Return None unless the value only holds other values."""
    if issubclass(kind, dict):  # not any Mapping: Starlette's request and `os.environ` are ones
        return {_name(key, parents): _plain(one, parents) for key, one in list(value.items())}
    if issubclass(kind, (list, tuple, set, frozenset, deque)):
        return [_plain(one, parents) for one in list(value)]
    if issubclass(kind, Enum):
        return _plain(value.value, parents)
    if dataclasses.is_dataclass(kind):
        # `repr=False` is how a dataclass keeps a password out of logs.
        names = (field.name for field in dataclasses.fields(kind) if field.repr)
        return {name: _plain(getattr(value, name), parents) for name in names}
    return _plain(value.tolist(), parents) if kind.__module__ == "numpy" else None


def _name(key: object, parents: tuple[int, ...]) -> str:
    name = _plain(key, parents)
    if isinstance(name, list):
        return str(tuple(name))
    return name if isinstance(name, str) else _encode(name)
