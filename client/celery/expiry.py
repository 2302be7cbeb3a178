"""Leaves a task's `expires` to the workers, as with Redis.

Celery also gives such a message a time to live. The broker would drop it, and no worker would mark the task as revoked.
"""

from collections.abc import Callable
from functools import partial
from typing import Any


def keep_expired_tasks(amqp: Any) -> None:
    """Make an app's `amqp` send tasks without the time to live that `expires` implies."""
    create_sender = amqp._create_task_sender  # Celery calls it for the first task, because it reads the settings
    amqp._create_task_sender = lambda: partial(_send, create_sender())


def _send(send: Callable[..., Any], producer: Any, name: str, message: Any, **options: Any) -> Any:
    fields = message.body if isinstance(message.body, dict) else message.headers  # protocol 1 has no headers
    if fields.get("expires"):
        options.pop("expiration", None)
    return send(producer, name, message, **options)
