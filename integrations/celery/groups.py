"""Speeds up `get()` on a large chord or group.

Celery first checks each member for a failure, with one lookup each. Here one lookup reads up to 1,000 members ahead.
"""

from typing import Any

from celery import Celery
from quorumlog.celery.backend import Backend, unread_members


class _ReadsTogether:
    """A mixin for an app's `GroupResult`."""

    def maybe_throw(self, *args: Any, **options: Any) -> None:
        check = super().maybe_throw  # type: ignore[misc]
        unread = unread_members([self])  # the members that are not known to have ended
        backend = unread[0].backend if unread else None
        if isinstance(backend, Backend):
            with backend.reading_ahead(unread):
                check(*args, **options)
        else:
            check(*args, **options)


def read_together(app: Celery) -> None:
    """Make the app's `GroupResult` read its members' results in batches."""
    if not issubclass(app.GroupResult, _ReadsTogether):
        app.GroupResult = type("GroupResult", (_ReadsTogether, app.GroupResult), {})
