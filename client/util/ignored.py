"""Reports arguments that have no effect. Refusing them would break programs that pass them."""

import logging
from functools import cache

_log = logging.getLogger("quorumlog")


@cache
def log_ignored(arguments: str, when: str) -> None:
    """Log a warning, once per process."""
    _log.warning("ignored %s: %s", when, arguments)
