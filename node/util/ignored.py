"""Logs each argument that a client sets and the node ignores, once for the process."""

import logging
from typing import Final

log = logging.getLogger(__name__)

NAMES_MAX: Final = 1000
"""Clients choose the names, so there is a limit to memory and log lines."""

_logged: set[tuple[str, str, str]] = set()


def log_ignored(kind: str, name: str, why: str = "it has no effect in quorumlog", level: int = logging.WARNING) -> None:
    """`kind` is, for example, "queue argument"."""
    if (kind, name, why) not in _logged and len(_logged) < NAMES_MAX:
        _logged.add((kind, name, why))
        log.log(level, "the %s %r is ignored: %s", kind, name, why)
