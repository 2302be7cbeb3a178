"""Finds unfinished tasks whose jobs are gone, as after a purge or a restore, and sends them again."""

import logging
import re
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

from django.db import transaction
from django.tasks import TaskResultStatus as Status
from django.utils import timezone
from quorumlog import aio
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.offsets import list_offsets
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.django.backend import Backend
from quorumlog.django.database import reaching
from quorumlog.django.errors import TaskAborted
from quorumlog.django.models import StoredResult
from quorumlog.django.results import fail, record_end
from quorumlog.errors import UnknownQueue
from quorumlog.proto import client_pb2 as pb
from quorumlog.sync import Client

LOST_CODE = "JOB_LOST"
"""Marks the stored error."""
_CHECKS_IF_STARTED = 4
"""So that a task that still runs has changed its result meanwhile; see `running`."""
_CLUSTER_SECONDS = 10.0
_UNSENT = "SELECT value FROM quorumlog_outbox WHERE topic = %s AND (due_ms IS NULL OR due_ms <= %s)"
_TASK_ID = re.compile(rb'"id": ?"(\w+)"')
_log = logging.getLogger("quorumlog")


class LostTasks:
    """Watches one queue."""

    def __init__(self, client: Client, backend: Backend, queue_name: str) -> None:
        self._client = client
        self._backend = backend
        self._queue_name = queue_name
        self._queue = backend.queue_of(queue_name)
        self._suspects: dict[str, list[Any]] = {}
        self._checks: dict[str, int] = {}

    def check(self) -> None:
        """Fail the tasks that had no job at several checks, and have not changed since the first."""
        if not self._is_empty():
            return
        # A job moves from the outbox to the queue, and ends in its result. Looking in that order cannot miss it.
        sent = self._sent_and_unfinished()
        if sent and not self._is_empty():
            return
        self._checks = {one: self._checks[one] + 1 if self._suspects.get(one) == sent[one] else 1 for one in sent}
        self._suspects = sent
        lost = [
            one for one, (started, _) in sent.items() if self._checks[one] >= (_CHECKS_IF_STARTED if started else 2)
        ]
        if failed := sum(record_end(self._backend, one, self._fail_unchanged) for one in lost):
            _log.error("%d tasks have failed: %s", failed, self._error())

    def _is_empty(self) -> bool:
        return self._client._session.call(_is_empty(self._client._client, self._queue))

    def _sent_and_unfinished(self) -> dict[str, list[Any]]:
        now = timezone.now()
        due = self._backend.results.filter(queue_name=self._queue_name, finished_at=None).exclude(run_after__gt=now)
        with reaching(self._backend.database) as connection, connection.cursor() as cursor:
            if found := {one: state for one, *state in due.values_list("id", "last_attempted_at", "errors")}:
                cursor.execute(_UNSENT, [self._queue, int(now.timestamp() + 1) * 1000])
                for (value,) in cursor.fetchall():
                    if match := _TASK_ID.search(bytes(value or b"")):
                        found.pop(match[1].decode(), None)
        return found

    def _fail_unchanged(self, stored: StoredResult) -> bool:
        is_unchanged = [stored.last_attempted_at, stored.errors] == self._suspects[stored.id]
        return is_unchanged and fail(stored, self._error(), final=True)

    def _error(self) -> TaskAborted:
        return TaskAborted(
            f"{LOST_CODE}: the job is gone from the queue {self._queue}. It was purged, or the cluster or the database "
            "went back in time. manage.py quorumlog_resend sends it again"
        )


async def _is_empty(client: aio.Client, name: str) -> bool:
    """Whether no job is in the queue, on its way there, or a dead letter that is still to be recorded."""
    cluster, deadline = client._cluster, Deadline(_CLUSTER_SECONDS)
    queues = [await RemoteQueue.find(cluster, name, deadline)]
    if dead := queues[0].queue.policy.dead_letters:
        with suppress(UnknownQueue):
            queues.append(await RemoteQueue.find(cluster, f"{dead}.results", deadline))
    # A queue does not count the committed messages behind an open transaction.
    topic = await cluster.topic(queues[0].queue.topic, deadline.left())
    ends = partial(list_offsets, cluster, topic, None, "latest", deadline)
    written, stable = await ends(isolation=pb.READ_UNCOMMITTED), await ends(isolation=pb.READ_COMMITTED)
    if any(stable[partition].offset < end.offset for partition, end in written.items()):
        return False
    counts = [one for queue in queues for one in await queue.stats(deadline)]
    return not any(one.ready or one.leased or one.delayed or one.dying for one in counts)


def resend(backend: Backend, queue_names: list[str] | None, since: datetime | None) -> int:
    """Enqueue the tasks again that have failed because their jobs were gone, and return their number."""
    failed, count = backend.results.filter(status=Status.FAILED), 0
    if queue_names:
        failed = failed.filter(queue_name__in=queue_names)
    if since is not None:
        failed = failed.filter(finished_at__gte=since)
    for stored in failed.order_by("enqueued_at").defer("args", "kwargs"):
        if stored.errors and stored.errors[-1]["traceback"].partition(": ")[2].startswith(f"{LOST_CODE}:"):
            with transaction.atomic(using=backend.database):
                if failed.filter(id=stored.id).update(status=Status.READY, finished_at=None):
                    backend.send(stored)
                    count += 1
    return count
