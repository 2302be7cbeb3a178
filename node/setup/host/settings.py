"""Writes a node's settings, and later changes only those that the operator has left alone."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Mapping
from typing import Final

DEVICE_CA: Final = "device-ca.crt"
"""The file for `mqtt_client_ca`, beside the settings."""
_HEADER: Final = """\
# You can edit this file: a later bundle keeps what you have changed or removed.
# `quorumlog config explain` describes every setting.
"""
_FIRST_RELEASES: Final = {"mqtt_address": (0, 6), "mqtt_client_certificates": (0, 7), "mqtt_client_ca": (0, 7)}
"""The settings of a bundle that older releases refuse."""


def unknown_to(version: str) -> list[str]:
    """The settings that a bundle must not give that release."""
    numbers = tuple(map(int, re.findall(r"\d+", version)))
    return [name for name, first in _FIRST_RELEASES.items() if numbers < first]


def render(settings: Mapping[str, object]) -> str:
    return _HEADER + "".join(f"{_line(name, value)}\n" for name, value in settings.items())


def merge(text: str, before: Mapping[str, object], now: Mapping[str, object]) -> str:
    """Apply to a TOML file the changes between two bundles. Settings that differ from the first are the operator's.

    A value of None removes a setting.
    """
    for name, value in now.items():
        present = tomllib.loads(text)
        if present.get(name) != before.get(name) or value == before.get(name):
            continue
        line = "" if value is None else _line(name, value)
        if name in present:
            # A list may have been spread over several lines.
            old = re.search(rf"""(?m)^[ \t]*{name}[ \t]*=[ \t]*(\[(?:"[^"]*"|'[^']*'|[^]])*]|[^#\n]*[^#\s])""", text)
            changed = text[: old.start()] + line + text[old.end() :] if old else text
        else:
            start = re.search(r"(?m)^(?!#)|\Z", text)  # before any table
            assert start is not None
            changed = f"{text[: start.start()]}{line}\n{text[start.start() :]}"
        if _means(changed, {key: one for key, one in (present | {name: value}).items() if one is not None}):
            text = changed
    return text


def _means(text: str, settings: Mapping[str, object]) -> bool:
    try:
        return tomllib.loads(text) == settings
    except ValueError:
        return False


def _line(name: str, value: object) -> str:
    return f"{name} = {json.dumps(value, ensure_ascii=False)}"
