"""Makes `get()` of a chord begin with one lookup for each 1,000 members, where Celery makes one for each member."""

from typing import Any

from celery import Celery

from quorumlog.celery.backend import Backend, unread_members


class _ReadsTogether:
    """A mixin for an app's `GroupResult`."""

    def maybe_throw(self, *args: Any, **options: Any) -> None:
        check = super().maybe_throw  # type: ignore[misc]
        if (unread := unread_members([self])) and isinstance(backend := unread[0].backend, Backend):
            with backend.reading_ahead(unread):
                check(*args, **options)
        else:
            check(*args, **options)


def read_together(app: Celery) -> None:
    if not issubclass(app.GroupResult, _ReadsTogether):
        app.GroupResult = type("GroupResult", (_ReadsTogether, app.GroupResult), {})
