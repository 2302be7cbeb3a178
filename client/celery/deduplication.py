"""Keeps `worker_deduplicate_successful_tasks` from losing a chord.

Celery stores a member's success before it tells the chord. If the worker dies in between, the next one sees that
success, and would acknowledge the task without telling the chord either.
"""

from typing import Any

from quorumlog.celery.chords import tag_of


def watch_redelivered_member(request: Any, **_: object) -> None:
    """Receives the signal `task_received`. If Celery skips the task, its chord is told before the ack."""
    if not (request.delivery_info["redelivered"] and request.app.conf.worker_deduplicate_successful_tasks):
        return
    if not tag_of(request.chord):
        return
    acknowledge = request.on_success

    def on_success(outcome: tuple[bool, object, float | None], **options: object) -> Any:
        has_failed, _, runtime_seconds = outcome
        if not has_failed and runtime_seconds is None:
            request.task.backend.finish_skipped_member(request._context)
        return acknowledge(outcome, **options)

    request.on_success = on_success
