"""Priorities for systemd's journal, which reads them from a prefix such as `<3>` on each line of standard error."""

import logging
import os
import sys
from typing import Final

_PRIORITIES: Final = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))
_DEBUG: Final = 7


def is_journal() -> bool:
    """Whether standard error goes to the journal. The variable alone is no proof, because children inherit it."""
    if not (stream := os.environ.get("JOURNAL_STREAM")):
        return False
    try:
        found = os.fstat(sys.stderr.fileno())
    except (AttributeError, OSError, ValueError):
        return False
    return stream == f"{found.st_dev}:{found.st_ino}"


def with_priority(text: str, level: int) -> str:
    """Return text for standard error. For the journal, each line begins with the priority of the logging level."""
    if not is_journal():
        return text
    priority = next((priority for lowest, priority in _PRIORITIES if level >= lowest), _DEBUG)
    return "\n".join(line and f"<{priority}>{line}" for line in text.split("\n"))


class _Formatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return with_priority(super().format(record), record.levelno)


def log_to_stderr(layout: str, level: int | str | None = None) -> None:
    """Like `logging.basicConfig`. Lines begin with the time, or for the journal, which adds that, with a priority."""
    handler = logging.StreamHandler()
    handler.setFormatter(_Formatter(layout) if is_journal() else logging.Formatter(f"%(asctime)s {layout}"))
    logging.basicConfig(level=level, handlers=[handler])
