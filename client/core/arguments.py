"""Checks the type and range of the arguments that programs pass."""

import operator
from collections.abc import Sequence

from quorumlog.errors import InvalidRequest
from quorumlog.proto.names import NAME_CHARACTERS_MAX

COUNT_MAX = (1 << 31) - 1
INT64_MAX = (1 << 63) - 1


def require_text(name: str, given: object, hint: str) -> str:
    """Return `given` if it is a string that UTF-8 can encode, else raise InvalidRequest about the argument `name`."""
    if not isinstance(given, str):
        raise InvalidRequest(f"{name}={given!r} is of type {type(given).__name__}, not a string", hint=hint)
    try:
        given.encode()
    except UnicodeEncodeError:
        raise InvalidRequest(
            f"{name}={given!r} is not valid Unicode: it contains a lone surrogate", hint=hint
        ) from None
    return given


def require_one_of[W: str](option: str, given: W, words: Sequence[str]) -> W:
    """Return `given` if it is one of `words`, else raise InvalidRequest."""
    if given not in words:
        raise InvalidRequest(f"{option}={given!r} is not known", hint="use one of: " + ", ".join(words))
    return given


def require_whole_number(name: str, given: object, most: int = INT64_MAX) -> int:
    """Return `given` as an int from 0 to `most`. `name` is the argument's name, for the error.

    Raises:
        InvalidRequest: `given` is not an integer, or is out of range.
    """
    try:
        number = operator.index(given)  # type: ignore[arg-type] # a wrong type raises TypeError
    except TypeError:
        raise InvalidRequest(
            f"{name}={given!r} is of type {type(given).__name__}", hint="give a whole number, an int"
        ) from None
    if not 0 <= number <= most:
        raise InvalidRequest(f"{name}={number} is out of range", hint=f"give at least 0 and at most {most}")
    return int(number)


def require_queue_name(name: str) -> str:
    """Return `name` if it is a string of valid length for a queue name. Otherwise raise InvalidRequest."""
    if not 0 < len(require_text("queue", name, "give its name")) <= NAME_CHARACTERS_MAX:
        raise InvalidRequest(f"{name[:40]!r} is not a queue name", hint=f"use 1 to {NAME_CHARACTERS_MAX} characters")
    return name


def require_positive(name: str, given: object, most: int = COUNT_MAX) -> int:
    """Return `given` if it is a whole number from 1 to `most`. Otherwise raise InvalidRequest."""
    if not isinstance(given, int) or not 1 <= given <= most:
        raise InvalidRequest(f"{name}={given!r} is not possible", hint=f"use a whole number from 1 to {most}")
    return given
