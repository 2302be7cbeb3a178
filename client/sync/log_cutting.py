"""Cuts a log line that is too long for its topic. Each cut says how long the part was."""

import json
import re
from typing import Any

from quorumlog.sync.log_format import OWN_FIELDS, json_text

_KEPT_CHARACTERS = (32_000, 4000, 500, 60)
"""What a cut part keeps, tried in turn. Far less than would fit, so that many such lines fit in the buffer."""
_EXTRA_CHARACTERS_MAX = 1000
_NOTE_CHARACTERS = 40
"""Enough for the words that mark a cut."""


def cut_line(line: bytes, bytes_max: int) -> bytes:
    """Return the line within `bytes_max`, unless not even the note of the cut fits. A JSON object stays one."""
    if len(line) <= bytes_max:
        return line
    text = line.decode()
    if (fields := _fields_of(text)) is not None and (as_json := _cut_fields(fields, bytes_max)) is not None:
        return as_json
    for kept in _KEPT_CHARACTERS:
        if len(cut := _cut_text(text, kept).encode()) <= bytes_max:
            break
    return cut


def _fields_of(text: str) -> dict[str, Any] | None:
    try:
        fields = json.loads(text)
    except ValueError, RecursionError:
        return None
    return fields if isinstance(fields, dict) else None


def _cut_fields(fields: dict[str, Any], bytes_max: int) -> bytes | None:
    """Cut the longest fields until the line fits, and at last leave fields out. None if even that is too little."""
    sizes = {name: _json_bytes(value) for name, value in fields.items()}
    line_bytes = _json_bytes(fields)
    excess_bytes = line_bytes - bytes_max
    shortened = dict(fields)
    for kept in _KEPT_CHARACTERS:
        for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
            if excess_bytes <= 0 or sizes[name] <= kept + _NOTE_CHARACTERS:
                break
            shortened[name] = _cut_field(name, fields[name], kept)
            size_bytes = _json_bytes(shortened[name])
            excess_bytes -= sizes[name] - size_bytes
            sizes[name] = size_bytes
    if excess_bytes > 0:
        shortened = {name: value for name, value in shortened.items() if name in OWN_FIELDS}
        shortened["extra"] = _note(line_bytes)
    line = json_text(shortened).encode()
    return line if len(line) <= bytes_max else None


def _json_bytes(value: object) -> int:
    return len(json_text(value).encode())


def _cut_field(name: str, value: object, kept: int) -> str:
    text = value if isinstance(value, str) else json_text(value)
    if name in OWN_FIELDS:
        return _cut_text(text, kept)
    kept = min(kept, _EXTRA_CHARACTERS_MAX)
    return text if len(text) <= kept else text[:kept] + _note(_text_bytes(text))


def _cut_text(text: str, kept: int) -> str:
    """Cut the long lines if that is enough, so that a traceback keeps its frames between the texts of its errors."""
    long_line = re.compile(rf"^.{{{kept // 4 + _NOTE_CHARACTERS},}}", re.MULTILINE)
    by_line = long_line.sub(lambda found: _without_middle(found[0], kept // 4), text)
    return by_line if len(by_line) <= kept + _NOTE_CHARACTERS else _without_middle(text, kept)


def _without_middle(text: str, kept: int) -> str:
    return f"{text[: kept // 2]}{_note(_text_bytes(text))} ...{text[-(kept // 2) :]}"


def _text_bytes(text: str) -> int:
    return len(text.encode(errors="replace"))


def _note(size_bytes: int) -> str:
    return f"... (cut from {size_bytes} bytes)"
