"""How a stored result changes. Each change returns False if it does not apply."""

import logging
import os
import socket
from collections.abc import Callable
from traceback import format_exception
from typing import Any

from django.db import Error
from django.db.models import F
from django.tasks import TaskResultStatus as Status
from django.tasks.signals import task_finished
from django.utils import timezone
from quorumlog.django.backend import Backend
from quorumlog.django.database import Outage, writing
from quorumlog.django.errors import TaskAborted
from quorumlog.django.models import StoredResult
from quorumlog.util.clock import monotonic, sleep

RETRY_SECONDS = 1.0
_SAVES = 3
_TRACEBACK_CHARACTERS = 100_000

Change = Callable[[StoredResult], bool]
_FINISHED = (Status.SUCCESSFUL, Status.FAILED)
_CHANGING = ("status", "started_at", "last_attempted_at", "finished_at", "worker_ids", "errors", "return_value")
_log = logging.getLogger("quorumlog")


class NoResult(Exception):
    """The database does not have the task."""


class NotStored(Exception):
    """The database works, but does not take this change. It may be larger than MySQL's `max_allowed_packet`."""


def update(backend: Backend, result_id: str, change: Change, seconds: float = 0) -> StoredResult | None:
    """Return the result if `change` has changed it. Tries once on a new connection, and then for `seconds`."""
    deadline, failed_saves = None, 0
    while True:
        is_saving = False
        try:
            with writing(backend.database):
                row = backend.results.filter(id=result_id)
                if not row.update(status=F("status")):  # locks it; SQLite has no SELECT FOR UPDATE
                    causes = "it was pruned, or the database was replaced or went back in time"
                    raise NoResult(f"task {result_id} is not in the database: {causes}")
                stored: StoredResult = row.get()
                if not change(stored):
                    return None
                is_saving = True
                stored.save(using=backend.database, update_fields=_CHANGING)
                is_saving = False
            return stored
        except (Outage, Error) as error:
            if is_saving:  # the database has just locked and read the row
                if (failed_saves := failed_saves + 1) == _SAVES:
                    raise NotStored(" ".join(str(error).split())) from error
            elif not isinstance(error, Outage):
                raise
            elif deadline is None:
                deadline = monotonic() + seconds
            elif monotonic() >= deadline:
                raise
            else:
                sleep(RETRY_SECONDS)


def record_end(backend: Backend, result_id: str, change: Change, seconds: float = 0) -> bool:
    """Like `update`. If that finishes the task, send `task_finished` and return True."""
    if (stored := update(backend, result_id, change, seconds)) is None or stored.status not in _FINISHED:
        return False
    try:
        result = stored.to_result(stored.load_task())
    except Exception:  # noqa: BLE001 - importing runs the user's code
        _log.error("task %s has failed, and %s cannot be loaded", result_id, stored.task_path)
    else:
        task_finished.send_robust(type(backend), task_result=result)
    return True


def start(stored: StoredResult) -> bool:
    """Begin an attempt."""
    if stored.status == Status.SUCCESSFUL:  # its ack was lost
        return False
    if stored.status == Status.RUNNING:
        fail(stored, TaskAborted(f"worker {stored.worker_ids[-1]} died or lost its lease"), final=False)
    stored.status, stored.last_attempted_at, stored.finished_at = Status.RUNNING, timezone.now(), None
    stored.started_at = stored.started_at or stored.last_attempted_at
    stored.worker_ids.append(f"{socket.gethostname()}:{os.getpid()}")
    return True


def succeed(stored: StoredResult, value: Any) -> bool:
    """Store the return value, even if the task counts as failed by now."""
    if stored.status == Status.SUCCESSFUL:
        return False
    stored.status, stored.return_value, stored.finished_at = Status.SUCCESSFUL, value, timezone.now()
    return True


def postpone(stored: StoredResult, attempt: int) -> bool:
    """Let a task wait for its next run, unless it has gone on from that `attempt`."""
    if (stored.status, len(stored.worker_ids)) != (Status.RUNNING, attempt):
        return False
    stored.status = Status.READY
    return True


def give_up(stored: StoredResult, error: BaseException) -> bool:
    """Fail a task whose outcome was not stored. Most earlier errors go, since they may be what is too large."""
    del stored.errors[:-1]
    return fail(stored, error, final=True)


def fail(stored: StoredResult, error: BaseException, *, final: bool, attempt: int | None = None) -> bool:
    """Store an error, unless the task is finished or has gone on from that `attempt`."""
    overtaken = attempt is not None and (stored.status, len(stored.worker_ids)) != (Status.RUNNING, attempt)
    if stored.status in _FINISHED or overtaken:
        return False
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    if len(traceback := "".join(format_exception(error))) > _TRACEBACK_CHARACTERS:
        traceback = f"{traceback[: _TRACEBACK_CHARACTERS // 2]}\n[...]\n{traceback[-_TRACEBACK_CHARACTERS // 2 :]}"
    stored.errors.append({"exception_class_path": path, "traceback": traceback})
    stored.status, stored.finished_at = (Status.FAILED, timezone.now()) if final else (Status.READY, None)
    return True
