"""Formats values as text."""

import json
import re

SHOWN_CHARACTERS = 60

# Terminal controls, line separators and text direction overrides that `json` leaves unescaped.
_CONTROLS = re.compile(r"[\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def to_json(value: object, indent: int | None = None) -> str:
    """Return JSON that is safe to show on a terminal."""
    return _CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", json.dumps(value, indent=indent, ensure_ascii=False))


def counted(count: int, noun: str) -> str:
    """Return `1 record` or `2 records`."""
    return f"{count} {noun}{'s' * (count != 1)}"


def as_text(data: bytes) -> str | None:
    """Return UTF-8 as text; None where it is something else."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None


def shortened(data: bytes | None) -> str:
    """Return the start of a key or value, for a table."""
    text = (data or b"")[: 5 * SHOWN_CHARACTERS].decode(errors="backslashreplace")
    return text if len(text) <= SHOWN_CHARACTERS else text[:SHOWN_CHARACTERS] + "..."
