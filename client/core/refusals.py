"""Rewrites permission errors so that they name the permission that the user's call needs.

If a call is refused while it looks up metadata, the node's error names only the `describe` permission.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy

from quorumlog.common.acls import denied
from quorumlog.errors import NotAuthorized, QuorumlogError, from_wire

_LOOKUPS = ("describe", "describe-configs")


def refusal_of(operation: str, error: QuorumlogError, group: str | None = None) -> QuorumlogError:
    """Replace a missing `describe` permission with `operation`, and add `group` to the suggested ACL command."""
    if not isinstance(error, NotAuthorized):
        return error
    if (denial := deepcopy(error._denial)) is None:
        return error
    if not (lookups := [acl for acl in denial.add if acl.operation in _LOOKUPS]):
        return error
    for acl in lookups:
        acl.operation = operation
    if denial.operation in _LOOKUPS:
        denial.operation = operation
    if group:
        denial.add.add(principal=denial.principal, operation=operation, resource_type="group", name=group)
    rewritten = from_wire(denied(error.resource_type, denial))
    rewritten.outcome = error.outcome
    return rewritten


@contextmanager
def needing(operation: str, group: str | None = None) -> Iterator[None]:
    """Rewrite any NotAuthorized error raised in the `with` block, using `refusal_of`."""
    try:
        yield
    except NotAuthorized as error:
        raise refusal_of(operation, error, group) from None
