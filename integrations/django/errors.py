"""Results store exceptions by their import path, so this module must keep its name."""

from typing import Literal

from quorumlog.util.durations import Duration


class TaskAborted(Exception):
    """In a result's `errors`: the worker died, the time limit passed, or the job was given up or is gone."""


class RetryLater(Exception):
    """Raise it in a task to run that again after `delay`. It costs no attempt, and is not recorded as an error.

    With `pause="queue"`, no worker starts another task of its queue until then.
    """

    def __init__(self, delay: Duration, pause: Literal["queue"] | None = None) -> None:
        super().__init__(delay, pause)
        self.delay = delay
        self.pause = pause
