"""Regular expressions that users give. RE2 matches in linear time."""

from collections.abc import Callable
from functools import lru_cache
from typing import Final, Protocol

import re2

from quorumlog.common.amqp.patterns import split_exclusion

PROGRAM_SIZE_MAX: Final = 5000
MEMORY_BYTES_MAX: Final = 256 * 1024
MATCHERS_MAX: Final = 2048


class Pattern(Protocol):
    """A compiled pattern. A match takes at most `programsize` steps for each character."""

    programsize: int

    def search(self, text: str) -> object:
        """True if a part of the text matches."""

    def fullmatch(self, text: str) -> object:
        """True if all of the text matches."""


def compile_pattern(regex: str) -> Pattern:
    """Compile a pattern. Raises ValueError if it is invalid or too complex."""
    options = re2.Options()
    options.log_errors = False
    options.never_capture = True
    options.max_mem = MEMORY_BYTES_MAX
    if len(regex) > PROGRAM_SIZE_MAX:
        raise ValueError(f"it is longer than {PROGRAM_SIZE_MAX} characters")
    try:
        compiled: Pattern = re2.compile(regex, options)
    except re2.error as error:
        reason = error.args[0]
        raise ValueError(reason.decode(errors="replace") if isinstance(reason, bytes) else reason) from None
    if compiled.programsize > PROGRAM_SIZE_MAX:
        raise ValueError("it is too complex")
    return compiled


@lru_cache(maxsize=MATCHERS_MAX)
def matcher(pattern: str) -> Callable[[str], object]:
    """The unanchored search for a pattern of RabbitMQ, which may start with `^(?!...)`. Raises ValueError."""
    exclusion, rest = split_exclusion(pattern)
    wanted = compile_pattern(rest)
    if exclusion is None:
        return wanted.search
    excluded = compile_pattern(exclusion)
    return lambda name: wanted.search(name) and not excluded.search(name)
