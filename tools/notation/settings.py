"""How the settings of a topic, queue, exchange or policy differ before and after a call, in words."""

from collections.abc import Iterator
from fractions import Fraction
from typing import Final

from quorumlog.common.units import exact_size, in_words
from quorumlog.core.queues.setting_kinds import SIZE
from quorumlog.core.queues.settings import SETTINGS, Setting
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.notation.descriptions import periods_in_words

_FIRST: Final = ("name", "pattern", "apply_to", "priority", "policy")
"""What says where a policy applies is listed before what it does."""


def differences(before: pb.Loss.Settings, after: pb.Loss.Settings) -> Iterator[tuple[str, str | None, str | None]]:
    """Yield each setting that differs, with its old and its new value. None means that it is not set."""
    old = _in_words(before)
    new = _in_words(after)
    for name in sorted(old | new, key=lambda name: (_FIRST.index(name) if name in _FIRST else len(_FIRST), name)):
        if old.get(name) != new.get(name):
            yield name, old.get(name), new.get(name)


def _in_words(settings: pb.Loss.Settings) -> dict[str, str | None]:
    if settings.HasField("queue"):
        return {row.name: _queue_value(row.load(settings.queue), row) for row in SETTINGS}
    periods = periods_in_words(settings.values)
    words: dict[str, str | None] = {}
    for name, value in settings.values.items():
        text = periods.get(name) or _with_unit(name, value) or "empty"
        words[name] = f"{text} (default)" if name in settings.defaults else text
    return words


def _with_unit(name: str, value: str) -> str:
    if value.isdecimal() and name.endswith("bytes"):
        return exact_size(int(value))
    if value.isdecimal() and name.endswith((".ms", "consumer-timeout")):
        return in_words(Fraction(int(value), 1000))
    return value


def _queue_value(value: object, row: Setting) -> str | None:
    match value:
        case None | ():
            return None
        case bool():
            return "yes" if value else "no"
        case int() if row.kind is SIZE:
            return exact_size(value)
        case float():
            return in_words(value)
        case tuple():
            return ", ".join(str(_queue_value(part, row)) for part in value)
    return str(value)
