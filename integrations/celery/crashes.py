"""Ends a task that keeps killing its pool process, which `task_reject_on_worker_lost` alone would requeue for ever.

The broker's count of deliveries cannot tell a crash from a deploy or a failover, so the workers count.
"""

import logging
from collections import OrderedDict
from functools import cache
from typing import Any
from uuid import NAMESPACE_OID, uuid5

from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.exceptions import WorkerLostError
from celery.utils.imports import symbol_by_name
from celery.worker import state as worker_state

CRASHES_MAX = 5
"""A task fails when so many pool processes have died while they ran it."""
_REMEMBERED_TASKS_MAX = 10_000
_STATE = "CRASHED"
"""A task's crash count is stored in the result backend, as the result of a made-up task with this state."""

_log = logging.getLogger("quorumlog")
_seen_here: OrderedDict[str, int] = OrderedDict()
"""This worker's own crash counts by attempt, the oldest first. They are used when the result backend has none."""


def limit_crashes(task: Any) -> None:
    """Make a worker count the crashes of a task. Call it before the worker creates the task's strategy."""
    request_class = symbol_by_name(task.Request)
    if not issubclass(request_class, _CountsCrashes):
        task.Request = _with_counting(request_class)


@cache
def _with_counting(request_class: type) -> type:
    return type("Request", (_CountsCrashes, request_class), {})


class _CountsCrashes:
    """A mixin for Celery's `Request`, which lives in the worker's main process."""

    def on_failure(self: Any, exc_info: Any, *args: Any, **options: Any) -> Any:
        task = self.task
        handle_failure = super().on_failure  # type: ignore[misc]
        if not (task.acks_late and task.reject_on_worker_lost and _has_crashed(self, exc_info)):
            return handle_failure(exc_info, *args, **options)
        crashes = _count_crash(task.backend, f"{self.id}.{self.request_dict.get('retries') or 0}")
        if crashes < CRASHES_MAX:
            _log.warning(
                "task %s[%s] lost its process, %d of at most %d times", self.name, self.id, crashes, CRASHES_MAX
            )
            return handle_failure(exc_info, *args, **options)
        _log.error("task %s[%s] lost its process %d times, and does not run again", self.name, self.id, crashes)
        task.reject_on_worker_lost = False  # so Celery stores the failure, and tells the chord and the errbacks
        try:
            return handle_failure(exc_info, *args, **options)
        finally:
            task.reject_on_worker_lost = True


def _has_crashed(request: Any, exc_info: Any) -> bool:
    """Whether the process died while it ran the task, and not because the worker is stopping or has ended it."""
    error = getattr(exc_info.exception, "exc", exc_info.exception)  # billiard wraps it with its traceback
    has_died = isinstance(error, WorkerLostError | SystemExit | KeyboardInterrupt)
    is_stopping = worker_state.should_stop is not None or worker_state.should_terminate is not None
    was_ended = request._already_cancelled or request._already_revoked
    return has_died and request.worker_pid is not None and not is_stopping and not was_ended


def _count_crash(backend: Any, attempt: str) -> int:
    """Count a crash of `attempt` (a task's id and retry number), and return the total.

    At CRASHES_MAX the count is reset, so that a task which is sent again starts from 0.
    """
    entry_id = str(uuid5(NAMESPACE_OID, f"crashes of {attempt}"))  # some backends limit the length of an id
    crashes = _seen_here.pop(attempt, 0) + 1
    if not isinstance(backend, DisabledBackend | RPCBackend):
        try:
            stored = backend.get_task_meta(entry_id, cache=False)
            if stored["status"] == _STATE:
                crashes = stored["result"] + 1
            backend.store_result(entry_id, crashes % CRASHES_MAX, _STATE)
        except Exception as error:  # noqa: BLE001 - backends raise different types, and the task must be settled
            _log.warning("cannot share the count of a task's crashes with other workers: %s", error)
    if crashes < CRASHES_MAX:
        _seen_here[attempt] = crashes
        if len(_seen_here) > _REMEMBERED_TASKS_MAX:
            _seen_here.popitem(last=False)
    return crashes
