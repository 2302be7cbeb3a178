"""Runs a task for a job, and records each attempt in its result."""

import logging
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from django.db import (
    Error,
    close_old_connections,
    connections,
    reset_queries,
)
from django.tasks import TaskContext, task_backends
from django.tasks.signals import task_started
from django.utils.json import normalize_json
from quorumlog.aio.sql.drivers import database_of, run_blocking
from quorumlog.aio.sql.failures import is_outage
from quorumlog.aio.sql.ownership import HEARTBEAT_SECONDS
from quorumlog.core.queues.job import Job, Reject
from quorumlog.core.sends import JobSends, collecting
from quorumlog.django.backend import Backend
from quorumlog.django.database import Outage, discard_connections, reaching, release_connection
from quorumlog.django.errors import RetryLater, TaskAborted
from quorumlog.django.models import StoredResult
from quorumlog.django.results import (
    RETRY_SECONDS,
    Change,
    NoResult,
    NotStored,
    fail,
    give_up,
    postpone,
    record_end,
    start,
    succeed,
    update,
)
from quorumlog.django.running import running
from quorumlog.proto.queue_headers import DEAD_ERROR, DEAD_REASON
from quorumlog.util.clock import wall_seconds

OUTCOME_SECONDS = 60.0
"""How long a finished task waits for the database. After that it runs again."""
FREE_RUNS = 3
"""How often an outage may interrupt a task at no cost. There is a limit, because the task may be the cause."""

_LEASED = "SELECT 1 FROM quorumlog_relay WHERE expires_ms > {now}"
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
        attempt.end(partial(fail, error=TaskAborted(reason), final=attempt.is_last))
    finally:
        connections.close_all()


def record_dead_letter(job: Job[Any]) -> None:
    """Fail a task that no worker could: it has expired, or the whole worker died in its last attempt."""
    headers = dict(job.headers)
    why = b": ".join(filter(None, map(headers.get, (DEAD_REASON, DEAD_ERROR)))).decode(errors="replace")
    try:
        attempt = _Attempt(job)
        attempt.end(partial(fail, error=TaskAborted(f"the queue gave the task up: {why}"), final=True))
    except Reject:
        pass  # it is not a task
    except NoResult:
        attempt.leave_to_owner()
    except Outage:
        job.release(delay=RETRY_SECONDS)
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
            if (stored := self._start()) is not None:
                release_connection(self._backend.database)
                with running(self._backend.database, self._id):
                    self._run(stored)
        except Outage as error:
            _log.warning("task %s waits for the database: %s", self._id, error)
            if not self._job._settled:
                self._job.release(delay=RETRY_SECONDS)
        except NoResult as error:
            if not self.leave_to_owner():
                raise Reject(str(error)) from None

    def _start(self) -> StoredResult | None:
        try:
            return update(self._backend, self._id, start)
        except NotStored as error:
            self._give_up(error)

    def _run(self, stored: StoredResult) -> None:
        has_returned = False
        try:
            value = self._call(stored)
            has_returned = True
            value = normalize_json(value)
        except KeyboardInterrupt:
            raise
        except RetryLater as later:
            try:
                self.end(partial(postpone, attempt=len(stored.worker_ids)), OUTCOME_SECONDS)
            finally:
                self._job.release(delay=later.delay, pause=later.pause)
            return
        except BaseException as error:
            if has_returned:
                error.add_note(_NOT_JSON)
            if interrupted := isinstance(error, Error) and is_outage(error):
                discard_connections()
            is_free = interrupted and len(stored.worker_ids) - self._job.attempt < FREE_RUNS
            final = (self.is_last and not is_free) or has_returned or isinstance(error, Reject)
            self.end(partial(fail, error=error, final=final, attempt=len(stored.worker_ids)), OUTCOME_SECONDS)
            if has_returned:  # a retry would repeat its effects, and fail again
                raise Reject(f"{_NOT_JSON}: {error}") from error
            if is_free:
                raise Outage(error) from error
            if isinstance(error, Exception):
                raise
            raise TaskAborted(f"the task raised {error!r}") from error  # sys.exit() must not end the worker
        self.end(partial(succeed, value=value), OUTCOME_SECONDS)

    def _call(self, stored: StoredResult) -> object:
        result = stored.to_result(task := stored.load_task())
        task_started.send_robust(type(self._backend), task_result=result)
        context = [TaskContext(task_result=result)] if task.takes_context else []
        value = _with_sends(partial(task.call, *context, *result.args, **result.kwargs))
        self._job._check_inbox()  # now, because a retry skips a task whose result is successful
        return value

    def end(self, change: Change, seconds: float = 0) -> None:
        try:
            record_end(self._backend, self._id, change, seconds)
        except NotStored as error:
            self._give_up(error, seconds)

    def _give_up(self, cause: NotStored, seconds: float = 0) -> NoReturn:
        """A retry would repeat the task's effects, and fail again."""
        reason = f"the database did not store the task's result, which may be too large: {cause}"
        try:
            record_end(self._backend, self._id, partial(give_up, error=TaskAborted(reason)), seconds)
        except NotStored as error:  # it stores nothing, as with a full disk
            raise Outage(error) from error
        raise Reject(reason) from cause

    def leave_to_owner(self) -> bool:
        """Give back a job that has no result here, unless this database owns the name, so that it has none anywhere.

        Only the owner's relay keeps its lease. One that has just lost the name finds out at its next heartbeat.
        """
        if wall_seconds() - self._job.timestamp > 2 * HEARTBEAT_SECONDS:
            with suppress(Outage), reaching(self._backend.database) as connection:
                if run_blocking(database_of(connection).query(_LEASED)):
                    return False
        self._job.release(delay=RETRY_SECONDS)
        return True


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
