"""Brings the safe settings to the parts of an app that have read Celery's defaults already.

Celery loads a result backend only at its first use. By then the tasks have copied their settings, and a sender has
taken a connection.
"""

from contextlib import suppress
from typing import Any

from kombu.exceptions import LimitExceeded, OperationalError

from celery import Celery, Task
from celery.app.annotations import resolve_all


def update_tasks(app: Celery) -> None:
    """Give the app's settings for acknowledging to each task that has copied the earlier ones."""
    tasks: list[Any] = [app.Task, *map(type, app._tasks.values())]
    for task in tasks:
        if not task.__bound__:
            continue
        for name in "acks_late", "reject_on_worker_lost":
            is_annotated = any(name in one for one in resolve_all(app.annotations, task))
            if not is_annotated and not _is_declared(task, name):
                setattr(task, name, app.conf[f"task_{name}"])


def _is_declared(task: type, name: str) -> bool:
    """Whether the program has given the attribute to the task or to a base class of its own.

    `Task.bind` stores the settings in the same place, but only after it has set `__bound__`. So the order tells.
    """
    owner = next(one for one in task.__mro__ if name in vars(one))
    names = list(vars(owner))
    if owner is Task:
        return False
    return "__bound__" not in names or names.index(name) < names.index("__bound__")


def turn_on_confirms(connection: Any) -> None:
    """Make a kombu connection wait for the confirm of each publish, if it was created without that option."""
    if "confirm_publish" in connection.transport_options or connection.transport.driver_name != "py-amqp":
        return
    connection.transport_options = connection.transport_options | {"confirm_publish": True}  # for a reconnect
    if connection.connected:
        connection.connection.confirm_publish = True
        for channel in connection.connection.channels.values():
            if channel is not connection.connection:
                channel.basic_publish = channel.basic_publish_confirm


def renew_sender(app: Celery) -> None:
    """Drop the app's sender and its connections, so that the next task gets new ones with today's settings.

    A process's first task is published before the backend is loaded if it has `ignore_result`. The broker answers the
    closing of its channel only once that task is stored, so this stands in for its confirm, and raises otherwise.
    """
    has_sent = vars(app.amqp).pop("send_task_message", None) is not None
    pool = app._pool
    app._pool = None
    app.amqp._producer_pool = None
    if not has_sent or pool is None:
        return
    with suppress(LimitExceeded), pool.acquire(block=False) as latest:
        if latest.connected and latest.transport.driver_name == "py-amqp":
            try:
                latest.default_channel.close()
            except (*latest.recoverable_connection_errors, *latest.recoverable_channel_errors) as error:
                raise OperationalError(str(error)) from error  # as a failed publish does
            finally:
                latest.close()
