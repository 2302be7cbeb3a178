"""Shows other workers that a task still runs, even if its job is gone."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache

from django.db import Error, connections
from django.db.models import F
from quorumlog.django.database import Outage, writing
from quorumlog.django.models import StoredResult
from quorumlog.util.clock import sleep

TOUCH_SECONDS = 4.0

_running: list[tuple[str, str]] = []


@contextmanager
def running(alias: str, result_id: str) -> Iterator[None]:
    """During the block, move `last_attempted_at` by a microsecond now and then. That needs no column of its own."""
    _start_thread()
    _running.append((alias, result_id))
    try:
        yield
    finally:
        _running.remove((alias, result_id))


@cache
def _start_thread() -> None:
    threading.Thread(target=_touch_long_tasks, name="quorumlog-running", daemon=True).start()


def _touch_long_tasks() -> None:
    while True:
        before = set(_running)
        sleep(TOUCH_SECONDS)
        for alias, result_id in before & set(_running):
            with suppress(Outage, Error), writing(alias):
                row = StoredResult.objects.using(alias).filter(id=result_id, finished_at=None)
                row.update(last_attempted_at=F("last_attempted_at") + timedelta(microseconds=1))
        connections.close_all()
