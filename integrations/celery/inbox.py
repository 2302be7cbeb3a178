"""Treats a task like a handler of `Worker.run`: it fails if its inbox entry is uncommitted, and a failure rolls back.

Celery's signals cannot fail a task, so the worker wraps the function that it calls.
"""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from celery.app.trace import task_has_custom
from quorumlog.core.handled import HANDLED, call_as_handler


def check_inbox(task: Any) -> None:
    """Make a worker check the task's entries of `first_time`. Call it before the worker builds the task's tracer."""
    if task_has_custom(task, "__call__"):  # which may be what commits
        type(task).__call__ = _checked(task, type(task).__call__)
    else:
        task.run = _checked(task, task.run)


def _checked(task: Any, function: Callable[..., object]) -> Callable[..., object]:
    @wraps(function)
    def call(*args: object, **kwargs: object) -> object:
        if task.request.called_directly or HANDLED.get() is not None:  # the caller may commit
            return function(*args, **kwargs)
        return call_as_handler(partial(function, *args, **kwargs))

    return call
