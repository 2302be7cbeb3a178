"""The input and output formats of MQTT's users and retained messages, shared by the command line and the console."""

from base64 import b64encode
from dataclasses import asdict
from typing import Any, Final

from quorumlog.aio.managing.mqtt import RetainedMessage
from quorumlog.proto.quotas import ANONYMOUS
from quorumlog.tools.notation.text import as_text, shortened

_SHOWN_BYTES: Final = 16


def parse_user(name: str) -> str:
    """Convert a user name that someone has typed into the `user` argument of `client.mqtt`. Raises ValueError.

    For clients without a login, people type ANONYMOUS, and the API takes an empty string.
    """
    if not name:
        raise ValueError(f"the user name is empty; for clients without a login, use {ANONYMOUS}")
    return "" if name == ANONYMOUS else name


def retained_json(message: RetainedMessage) -> dict[str, Any]:
    """Return a message as a JSON object. A payload that is not text goes into `payload_base64` instead of `payload`.

    Both are None for a large payload, which the cluster does not list.
    """
    shown = asdict(message) | {"payload_base64": None}
    if message.payload is not None:
        shown["payload"] = as_text(message.payload)
        if shown["payload"] is None:
            shown["payload_base64"] = b64encode(message.payload).decode()
    return shown


def payload_text(message: RetainedMessage) -> str:
    """Return the start of a payload for a table: as text, or else in hexadecimal."""
    if message.payload is None:
        return "(too large to list)"
    if as_text(message.payload) is not None:
        return shortened(message.payload)
    more = "..." if len(message.payload) > _SHOWN_BYTES else ""
    return f"hex {message.payload[:_SHOWN_BYTES].hex(' ')}{more}"
