"""Rewrites permission errors so that they name the permission that the user's call needs.

If a call is refused while it looks up metadata, the node's error names only the `describe` permission.
"""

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
    """Rewrite any NotAuthorized error raised in the `with` block, using `refusal_of`."""
    try:
        yield
    except NotAuthorized as error:
        raise refusal_of(operation, error, group) from None
