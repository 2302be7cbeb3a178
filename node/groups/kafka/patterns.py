"""Subscriptions by regular expression. RE2 has the syntax that Kafka specifies, and matches in linear time."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

import re2

PROGRAM_SIZE_MAX: Final = 5000
MEMORY_BYTES_MAX: Final = 256 * 1024
STEPS_PER_CALL: Final = 2_000_000
"""Characters times program size, which is RE2's worst case."""


class TopicPattern:
    """A compiled pattern that remembers its results. Raises ValueError for one that is invalid or too complex."""

    def __init__(self, regex: str) -> None:
        options = re2.Options()
        options.log_errors, options.never_capture, options.max_mem = False, True, MEMORY_BYTES_MAX
        if len(regex) > PROGRAM_SIZE_MAX:
            raise ValueError(f"it is longer than {PROGRAM_SIZE_MAX} characters")
        try:
            self._compiled = re2.compile(regex, options)
        except re2.error as error:
            reason = error.args[0]
            raise ValueError(reason.decode(errors="replace") if isinstance(reason, bytes) else reason) from None
        if self._compiled.programsize > PROGRAM_SIZE_MAX:
            raise ValueError("it is too complex")
        self._version = -1
        self._matched: set[str] = set()
        self._names: set[str] = set()
        self._unchecked: set[str] = set()

    def matches(self, names: Iterable[str], version: int, *, assume: Container[str]) -> set[str]:
        """Those of `names` that match in full. `version` changes whenever `names` does.

        One call does bounded work, and later ones continue it. Unchecked names match if they are in `assume`.
        """
        if version != self._version:
            present = set(names)
            self._unchecked = (self._unchecked & present) | (present - self._names)
            self._matched &= present
            self._names, self._version = present, version
        steps = STEPS_PER_CALL
        while self._unchecked and steps > 0:
            name = self._unchecked.pop()
            steps -= len(name) * self._compiled.programsize
            if self._compiled.fullmatch(name):
                self._matched.add(name)
        return self._matched | {name for name in self._unchecked if name in assume}
