"""Results store exceptions by their import path, so this module must keep its name."""

from typing import Literal

from quorumlog.core.arguments import require_one_of
from quorumlog.util.durations import Duration, seconds


class TaskAborted(Exception):
    """In a result's `errors`: the worker died, the time limit passed, or the job was given up or is gone."""


class RetryLater(Exception):
    """Raise it in a task to run that again after `delay`. It costs no attempt, and is not recorded as an error.

    With `pause`, no worker starts another task of its "queue" until then, or none of its "key" in that queue.
    """

    def __init__(self, delay: Duration, pause: Literal["key", "queue"] | None = None) -> None:
        # Checked here, so that a mistake is recorded as the task's error.
        seconds("delay", delay)
        if pause is not None:
            require_one_of("pause", pause, ("key", "queue"))
        super().__init__(delay, pause)
        self.delay = delay
        self.pause = pause
