"""What a command waits for, on standard error."""

import sys
from collections.abc import Callable

from quorumlog.proto.text import printable
from quorumlog.waiting import Wait

PATIENCE_SECONDS = 1.0
"""What is over sooner is nobody's business."""


def _to_stderr(text: str) -> None:
    clear = "\r\x1b[K" if sys.stderr.isatty() else ""  # a line of progress may stand there
    sys.stderr.write(f"{clear}quorumlog: {text}\n")
    sys.stderr.flush()


class Waiting:
    """Told why calls wait, it says so: each cause once, in one line. A call that waits although nothing listens at any
    address is ended: whoever types a command wants to hear of a wrong port, not wait for a cluster to come. Unless
    it is `patient`, as a job that is started together with the nodes has to be.
    """

    def __init__(self, *, patient: bool = False, say: Callable[[str], None] = _to_stderr) -> None:
        self._say = say
        self._patient = patient
        self._told: set[str] = set()

    def __call__(self, wait: Wait) -> None:
        """Take over one cause; raises it where waiting is no use."""
        if wait.seconds < PATIENCE_SECONDS:
            return
        if wait.hopeless and not self._patient:
            raise wait.cause
        said = str(wait.cause)  # with the hint: what to do about the same thing may change
        if said not in self._told:
            self._told.add(said)
            self._say(f"waiting: {printable(said)}")
