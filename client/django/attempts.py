"""Runs a task for a job, and records each attempt in its result."""

import logging
import os
import socket
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from traceback import format_exception
from typing import Any

from django.db import InterfaceError, OperationalError, close_old_connections, connections, reset_queries, transaction
from django.db.models import F
from django.tasks import TaskContext, task_backends
from django.tasks import TaskResultStatus as Status
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from quorumlog.core.queues.job import Job, Reject
from quorumlog.core.sends import JobSends, collecting
from quorumlog.django.backend import Backend
from quorumlog.django.errors import TaskAborted
from quorumlog.django.models import StoredResult
from quorumlog.proto.queue_headers import DEAD_ERROR, DEAD_REASON
from quorumlog.util.clock import monotonic, sleep

UNREACHABLE = (OperationalError, InterfaceError)
RETRY_SECONDS = 1.0
OUTCOME_SECONDS = 60.0
"""How long a finished task waits for the database. After that it runs again."""

_FINISHED = (Status.SUCCESSFUL, Status.FAILED)
_CHANGING = ("status", "started_at", "last_attempted_at", "finished_at", "worker_ids", "errors", "return_value")
_NOT_JSON = "the task has run, but its return value is not JSON"
_log = logging.getLogger("quorumlog")


def run_task(job: Job[Any]) -> None:
    """The handler of `quorumlog_work`."""
    reset_queries()
    close_old_connections()
    try:
        _Attempt(job).run()
    finally:
        close_old_connections()


def record_abort(job: Job[Any], reason: str) -> None:
    """Record that a task's process has died, or its time limit has passed."""
    try:
        attempt = _Attempt(job)
        attempt.end(partial(_fail, error=TaskAborted(reason), final=attempt.is_last))
    finally:
        connections.close_all()


def record_dead_letter(job: Job[Any]) -> None:
    """Fail a task that no worker could: it has expired, or the whole worker died in its last attempt."""
    headers = dict(job.headers)
    why = b": ".join(filter(None, map(headers.get, (DEAD_REASON, DEAD_ERROR)))).decode(errors="replace")
    try:
        _Attempt(job).end(partial(_fail, error=TaskAborted(f"the queue gave the task up: {why}"), final=True))
    except Reject:
        pass  # it has no result
    finally:
        connections.close_all()


class _Attempt:
    def __init__(self, job: Job[Any]) -> None:
        match job.value:
            case {"id": str(result_id), "backend": str(alias)}:
                if alias not in task_backends or not isinstance(backend := task_backends[alias], Backend):
                    raise Reject(f"TASKS has no quorumlog backend called {alias!r}")
            case _:
                raise Reject("the message is not a Django task")
        self._job = job
        self._id = result_id
        self._backend = backend
        self.is_last = backend.max_attempts is not None and job.attempt >= backend.max_attempts

    def run(self) -> None:
        try:
            stored = self._update(_start, 0)
        except UNREACHABLE as error:
            _log.warning("task %s waits for the database: %s", self._id, error)
            self._job.release(delay=RETRY_SECONDS)
            return
        if stored is None:
            return
        has_returned = False
        try:
            value = self._call(stored)
            has_returned = True
            value = normalize_json(value)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            if has_returned:
                error.add_note(_NOT_JSON)
            final = self.is_last or has_returned or isinstance(error, Reject)
            self.end(partial(_fail, error=error, final=final, attempt=len(stored.worker_ids)), OUTCOME_SECONDS)
            if has_returned:  # a retry would repeat its effects, and fail again
                raise Reject(f"{_NOT_JSON}: {error}") from error
            if isinstance(error, Exception):
                raise
            raise TaskAborted(f"the task raised {error!r}") from error  # sys.exit() must not end the worker
        self.end(partial(_succeed, value=value), OUTCOME_SECONDS)

    def _call(self, stored: StoredResult) -> object:
        result = stored.to_result(task := stored.load_task())
        task_started.send_robust(type(self._backend), task_result=result)
        context = [TaskContext(task_result=result)] if task.takes_context else []
        return _with_sends(partial(task.call, *context, *result.args, **result.kwargs))

    def end(self, change: Callable[[StoredResult], bool], seconds: float = 0) -> None:
        if (stored := self._update(change, seconds)) is not None and stored.status in _FINISHED:
            try:
                result = stored.to_result(stored.load_task())
            except Exception:  # noqa: BLE001 - importing runs the user's code
                _log.error("task %s has failed, and %s cannot be loaded", self._id, stored.task_path)
            else:
                task_finished.send_robust(type(self._backend), task_result=result)

    def _update(self, change: Callable[[StoredResult], bool], seconds: float) -> StoredResult | None:
        """Return the result if `change` has changed it. Tries once on a new connection, and then for `seconds`."""
        deadline = None
        while True:
            try:
                with transaction.atomic(using=self._backend.database):
                    row = self._backend.results.filter(id=self._id)
                    if not row.update(status=F("status")):  # locks it; SQLite has no SELECT FOR UPDATE
                        raise Reject(f"task {self._id} is not in the database: it was pruned, or belongs to another")
                    stored: StoredResult = row.get()
                    if not change(stored):
                        return None
                    stored.save(using=self._backend.database, update_fields=_CHANGING)
                return stored
            except UNREACHABLE:
                connections.close_all()
                if deadline is None:
                    deadline = monotonic() + seconds
                elif monotonic() >= deadline:
                    raise
                else:
                    sleep(RETRY_SECONDS)


def _with_sends(call: Callable[[], object]) -> object:
    """Wait for the task's own sends too. Once its result is successful, a retry of the job would not repeat them."""
    sends, failure = JobSends(), Future[Exception | None]()
    try:
        with collecting((sends,)):
            value = call()
        if sends.batches:
            sends.when_done(failure.set_result)
            if (error := failure.result()) is not None:
                raise error
        return value
    finally:
        sends.open = False
        sends.release()


def _start(stored: StoredResult) -> bool:
    if stored.status == Status.SUCCESSFUL:  # its ack was lost
        return False
    if stored.status == Status.RUNNING:
        _fail(stored, TaskAborted(f"worker {stored.worker_ids[-1]} died or lost its lease"), final=False)
    stored.status, stored.last_attempted_at, stored.finished_at = Status.RUNNING, timezone.now(), None
    stored.started_at = stored.started_at or stored.last_attempted_at
    stored.worker_ids.append(f"{socket.gethostname()}:{os.getpid()}")
    return True


def _succeed(stored: StoredResult, value: Any) -> bool:
    if stored.status == Status.SUCCESSFUL:
        return False
    stored.status, stored.return_value, stored.finished_at = Status.SUCCESSFUL, value, timezone.now()
    return True


def _fail(stored: StoredResult, error: BaseException, *, final: bool, attempt: int | None = None) -> bool:
    overtaken = attempt is not None and (stored.status, len(stored.worker_ids)) != (Status.RUNNING, attempt)
    if stored.status in _FINISHED or overtaken:
        return False
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    stored.errors.append({"exception_class_path": path, "traceback": "".join(format_exception(error))})
    stored.status, stored.finished_at = (Status.FAILED, timezone.now()) if final else (Status.READY, None)
    return True
