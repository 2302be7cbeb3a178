"""Sends each task with a confirm, and without the time to live that its `expires` implies.

Over AMQP, Celery turns `expires` into a time to live of the message. The broker would then drop the message, and the
task would stay pending for ever. Without it, a worker marks the task as revoked, as with Redis as the broker.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from quorumlog.celery.late import turn_on_confirms


def send_safely(amqp: Any) -> None:
    """Change how an app's `amqp` sends tasks."""
    # Wrap the factory, not the sender: creating the sender reads the settings, so Celery defers it to the first task.
    create_sender = amqp._create_task_sender

    def create_safe_sender() -> Callable[..., Any]:
        confirms = bool(amqp.app.conf.broker_transport_options.get("confirm_publish"))
        return partial(_send, create_sender(), confirms)

    amqp._create_task_sender = create_safe_sender


def _send(send: Callable[..., Any], confirms: bool, producer: Any, name: str, message: Any, /, **options: Any) -> Any:
    if confirms:
        turn_on_confirms(producer.connection)
    fields = message.body if isinstance(message.body, dict) else message.headers  # protocol 1 has no headers
    if fields.get("expires"):
        options.pop("expiration", None)
    return send(producer, name, message, **options)
