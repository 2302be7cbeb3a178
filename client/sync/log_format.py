"""The lines that `LogHandler` sends unless the program sets a formatter."""

import dataclasses
import logging
import numbers
import re
from datetime import UTC, datetime
from typing import Any, override

from pythonjsonlogger.core import merge_record_extra
from pythonjsonlogger.defaults import unknown_default
from pythonjsonlogger.json import JsonEncoder, JsonFormatter

_OWN_FIELDS = frozenset(("time", "level", "logger", "message", "exception", "stack"))
_SURROGATE = re.compile("[\ud800-\udfff]")
_REPAIR_DEPTH_MAX = 20
_LINE_BYTES_MAX = 1_000_000
"""A longer line has its extra fields cut, so that it fits a topic's default `max.message.bytes`."""
_CUT_FIELD_CHARACTERS = 1000
# The first lines of what `logging.Formatter` appends to a message.
_EXCEPTION = re.compile(r"\n(?=(?:  \+ Exception Group )?Traceback \(most recent call last\):\n)")
_STACK = re.compile(r"\n(?=Stack \(most recent call last\):\n)")


class _Encoder(JsonEncoder):
    @override
    def default(self, o: Any) -> Any:
        if dataclasses.is_dataclass(o) and not isinstance(o, type):
            # `repr=False` is how a dataclass keeps a password out of logs.
            return {field.name: getattr(o, field.name) for field in dataclasses.fields(o) if field.repr}
        if isinstance(o, numbers.Real):  # NumPy's would otherwise become text
            return int(o) if isinstance(o, numbers.Integral) else float(o)
        return super().default(o)


_encode = _Encoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode


class JsonLineFormatter(JsonFormatter):
    """Formats a record as one JSON object that strict parsers accept, whatever its fields hold."""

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
        for fields in message_dict, merge_record_extra(record, {}, self.reserved_attrs):
            for name, value in fields.items():
                while name in log_data or name in _OWN_FIELDS:
                    name = f"extra_{name}"
                log_data[name] = value

    @override
    def jsonify_log_record(self, log_data: dict[str, Any]) -> str:
        line = _json(log_data)
        excess_bytes = (len(line) if line.isascii() else len(line.encode())) - _LINE_BYTES_MAX
        return line if excess_bytes <= 0 else _json(_shortened(log_data, excess_bytes))


def _split_message(log_data: dict[str, Any], name: str, beginning: re.Pattern[str]) -> None:
    """Move the message's end, from `beginning` on, to the field `name`."""
    message = log_data["message"]
    if name not in log_data and isinstance(message, str) and (found := beginning.search(message)):
        log_data["message"] = message[: found.start()]
        log_data[name] = message[found.end() :]


def _json(value: object) -> str:
    try:
        text = _encode(value)
    except Exception:  # noqa: BLE001 - encoding runs methods of the program's objects
        text = _encode(_repaired(value, ()))
    if text.isascii():
        return text
    # As text, and not as a JSON escape, which PostgreSQL, DuckDB and orjson would refuse.
    return _SURROGATE.sub(lambda found: f"\\\\u{ord(found[0]):04x}", text)


def _shortened(log_data: dict[str, Any], excess_bytes: int) -> dict[str, Any]:
    """Cut the longest extra fields until `excess_bytes` are saved. Each then says how long it was."""
    extras = {name: _json(value) for name, value in log_data.items() if name not in _OWN_FIELDS}
    shortened = dict(log_data)
    for name, text in sorted(extras.items(), key=lambda extra: -len(extra[1])):
        if excess_bytes <= 0 or len(text) <= _CUT_FIELD_CHARACTERS:
            break
        size_bytes = len(text.encode())
        beginning = (log_data[name] if isinstance(log_data[name], str) else text)[:_CUT_FIELD_CHARACTERS]
        shortened[name] = f"{beginning}... (cut from {size_bytes} bytes)"
        excess_bytes -= size_bytes - len(_json(shortened[name]).encode())
    return shortened


def _repaired(value: object, parents: tuple[int, ...]) -> object:
    """Return `value` with text for each part that JSON cannot hold. `parents` has the ids of its containers."""
    try:
        _encode(value)
    except Exception:  # noqa: BLE001 - as above
        if id(value) in parents:
            return "..."
        if len(parents) < _REPAIR_DEPTH_MAX:
            parents = (*parents, id(value))
            if isinstance(value, dict):
                return {unknown_default(name): _repaired(one, parents) for name, one in list(value.items())}
            if isinstance(value, list | tuple):
                return [_repaired(one, parents) for one in value]
        return unknown_default(value)
    return value
