"""Safe settings for Celery, tasks that follow a SQL transaction, and the result backend `quorumlog://`.

See docs/applications/celery.md.
"""

try:
    import celery  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "quorumlog.celery needs Celery: run pip install '.[celery]' in a clone of quorumlog", name=error.name
    ) from error

from quorumlog.celery.outbox import aenqueue, enqueue
from quorumlog.celery.settings import configure

__all__ = ["aenqueue", "configure", "enqueue"]
