"""Warns if a task of a Celery chord has so long a countdown that the other tasks' results could expire meanwhile."""

import logging
from datetime import datetime
from functools import lru_cache
from typing import Any

from quorumlog.celery.chords import bodies_ahead, tag_of
from quorumlog.util.clock import wall_ms

_log = logging.getLogger("quorumlog")


def check_countdown(body: Any, headers: dict[str, Any], **_: object) -> None:
    """Receives Celery's signal `before_task_publish`. The argument `body` is the task message's body."""
    if not headers.get("eta") or not isinstance(body, tuple):  # only in Celery's protocol 2 is it a tuple
        return
    links = body[2]  # after the task's args and kwargs: its callbacks, chain and chord
    # Each chord that waits for this task is given by its callback, which Celery also calls a body.
    for chord in bodies_ahead(links):
        # The tag is our note in a chord's options: `run` names the chord, and `expires` is its result_expires.
        tag = tag_of(chord)
        if tag and tag["expires"]:
            countdown_seconds = datetime.fromisoformat(headers["eta"]).timestamp() - wall_ms() / 1000
            if countdown_seconds > tag["expires"]:
                _warn_once(tag["run"], headers["task"], tag["expires"])


@lru_cache(maxsize=64)
def _warn_once(run: str, task: str, expires_seconds: float) -> None:
    """The cache suppresses repeats. `run` names the chord."""
    _log.warning(
        "the countdown of task %s in chord %s exceeds result_expires (%g s). If workers stop meanwhile, the results of "
        "its other tasks can expire, and the chord fails: raise result_expires",
        task,
        run,
        expires_seconds,
    )
