"""Detects that MySQL has committed a handler's transaction by itself, as it does before TRUNCATE or CREATE TABLE.

That also commits the inbox entry which marks the message as handled, although the handler may still fail. The state of
the transaction looks the same as after the handler's own COMMIT, but the session's statement counters differ.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, Self

COUNTERS = "SHOW SESSION STATUS WHERE Value <> '0' AND LEFT(Variable_name, 4) = 'Com_'"
"""The query for how many statements of each kind the session has run."""
_COMMITTING = re.compile(
    r"Com_(?!\w*temporary)((create|alter|drop|rename)_\w+|truncate|begin|lock_tables|analyze|check|optimize|repair"
    r"|flush|grant\w*|revoke\w*)"
)
"""Matches the counters of the statements that commit implicitly."""


class Commits(NamedTuple):
    """How many commits a session has made: with COMMIT (`explicit`), and through other statements (`implicit`)."""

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
