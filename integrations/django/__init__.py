"""A backend for Django's tasks; see docs/applications/django.md."""

from quorumlog.common.extras import install_hint

try:
    import django.tasks  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"quorumlog.django needs Django 6: run {install_hint('django')}",
        name=error.name,
    ) from error

from quorumlog.django.backend import Backend
from quorumlog.django.errors import RetryLater, TaskAborted

__all__ = ["Backend", "RetryLater", "TaskAborted"]
