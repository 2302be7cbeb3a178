"""A backend for Django's tasks; see docs/applications/django.md."""

try:
    import django.tasks  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "quorumlog.django needs Python 3.12 and Django 6: run pip install '.[django]' in a clone of quorumlog",
        name=error.name,
    ) from error

from quorumlog.django.backend import Backend
from quorumlog.django.errors import TaskAborted

__all__ = ["Backend", "TaskAborted"]
