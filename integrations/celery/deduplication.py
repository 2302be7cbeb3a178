"""Keeps `worker_deduplicate_successful_tasks` from losing a chord.

Celery stores the success of a chord's member before it reports the member to the chord. If the worker dies in between,
the next worker sees that success and skips the task. Nobody would then report the member, and the chord would hang.
"""

from typing import Any

from quorumlog.celery.chords import tag_of


def watch_redelivered_member(request: Any, **_: object) -> None:
    """Receives Celery's signal `task_received`. If Celery skips the task, report it to its chord before the ack."""
    if not (request.delivery_info["redelivered"] and request.app.conf.worker_deduplicate_successful_tasks):
        return
    if not tag_of(request.chord):  # it is in no chord, or in one that uses Celery's polling
        return
    acknowledge = request.on_success

    def on_success(outcome: tuple[bool, object, float | None], **options: object) -> Any:
        has_failed, _, runtime_seconds = outcome
        if not has_failed and runtime_seconds is None:  # a skipped task has no runtime
            request.task.backend.finish_skipped_member(request._context)
        return acknowledge(outcome, **options)

    request.on_success = on_success
