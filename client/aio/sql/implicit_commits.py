"""Detects that MySQL has committed a handler's inbox entry by itself, as it does before TRUNCATE or CREATE TABLE.

No state of the transaction tells that from the handler's own commit, but the session's statement counters do.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, Self

COUNTERS = "SHOW SESSION STATUS WHERE Value <> '0' AND LEFT(Variable_name, 4) = 'Com_'"
_COMMITTING = re.compile(
    r"Com_(?!\w*temporary)((create|alter|drop|rename)_\w+|truncate|begin|lock_tables|analyze|check|optimize|repair"
    r"|flush|grant\w*|revoke\w*)"
)


class Commits(NamedTuple):
    """How many statements of a session have committed: COMMIT itself, and the others."""

    explicit: int
    implicit: int

    @classmethod
    def of(cls, rows: Iterable[Any]) -> Self:
        """Read the result of `COUNTERS`."""
        counts: Mapping[str, Any] = {name: int(value) for name, value in rows}
        implicit = sum(count for name, count in counts.items() if _COMMITTING.fullmatch(name))
        return cls(counts.get("Com_commit", 0), implicit)

    def only_implicit_since(self, earlier: Self) -> bool:
        """Whether the session has committed since then, but never with COMMIT."""
        return self.explicit == earlier.explicit and self.implicit > earlier.implicit
