"""Speeds up `get()` on a large chord or group.

Celery first checks each member for a failure, with one lookup each. Here one lookup reads up to 1,000 members ahead.
"""

from collections.abc import Iterable
from typing import Any

from celery import Celery
from celery.result import AsyncResult, ResultSet


def unread_members(results: Iterable[Any]) -> list[AsyncResult]:
    """Return the tasks of the groups among these results that are not known to have ended."""
    members = (one for group in results if isinstance(group, ResultSet) for one in group.results)
    return [one for one in members if isinstance(one, AsyncResult) and not one._cache]


class _ReadsTogether:
    """A mixin for an app's `GroupResult`."""

    def maybe_throw(self, *args: Any, **options: Any) -> None:
        check = super().maybe_throw  # type: ignore[misc]
        unread = unread_members([self])  # the members that are not known to have ended
        if unread and hasattr(backend := unread[0].backend, "reading_ahead"):
            with backend.reading_ahead(unread):
                check(*args, **options)
        else:
            check(*args, **options)


def read_together(app: Celery) -> None:
    """Make the app's `GroupResult` read its members' results in batches."""
    if not issubclass(app.GroupResult, _ReadsTogether):
        app.GroupResult = type("GroupResult", (_ReadsTogether, app.GroupResult), {})
