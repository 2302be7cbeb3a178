"""Safe settings for Celery, tasks that follow a SQL transaction, and the result backend `quorumlog://`.

See docs/applications/celery.md.
"""

from quorumlog.common.extras import install_hint

try:
    import celery  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"quorumlog.celery needs Celery: run {install_hint('celery')}", name=error.name
    ) from error

from quorumlog.celery.outbox import aenqueue, enqueue
from quorumlog.celery.settings import configure

__all__ = ["aenqueue", "configure", "enqueue"]
