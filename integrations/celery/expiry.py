"""Keeps an expired task in the queue until a worker marks it as revoked, as happens with Redis as the broker.

Over AMQP, Celery turns a task's `expires` into a time to live of its message. The broker would then drop the message,
and the task would stay pending for ever.
"""

from collections.abc import Callable
from functools import partial
from typing import Any


def keep_expired_tasks(amqp: Any) -> None:
    """Make an app's `amqp` send tasks without the time to live that `expires` implies."""
    # Wrap the factory, not the sender: creating the sender reads the settings, so Celery defers it to the first task.
    create_sender = amqp._create_task_sender
    amqp._create_task_sender = lambda: partial(_send, create_sender())


def _send(send: Callable[..., Any], producer: Any, name: str, message: Any, **options: Any) -> Any:
    fields = message.body if isinstance(message.body, dict) else message.headers  # protocol 1 has no headers
    if fields.get("expires"):
        options.pop("expiration", None)
    return send(producer, name, message, **options)
