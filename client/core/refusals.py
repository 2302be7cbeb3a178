"""Rewrites a lookup's permission error, which names only `describe`, to name the operation that the call needs."""

import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager

from quorumlog.errors import NotAuthorized, QuorumlogError

_GRANT = re.compile(r"(quorumlog acl add .*? --operation) describe(?:-configs)? ")
_LACK = re.compile(r" no describe(?:-configs)? permission ")


def refusal_of(operation: str, error: QuorumlogError, group: str | None = None) -> QuorumlogError:
    """Rewrite a missing `describe` permission to name `operation`, and add `group` to the suggested ACL command."""
    if not isinstance(error, NotAuthorized) or not _GRANT.search(error.hint):
        return error
    hint = _GRANT.sub(rf"\1 {operation} ", error.hint) + (f" --group {shlex.quote(group)}" if group else "")
    message = _LACK.sub(f" no {operation} permission ", error.message)
    return NotAuthorized(message, hint=hint, code=error.code, outcome=error.outcome)


@contextmanager
def needing(operation: str, group: str | None = None) -> Iterator[None]:
    """Apply `refusal_of` to the lookups in a block."""
    try:
        yield
    except NotAuthorized as error:
        raise refusal_of(operation, error, group) from None
