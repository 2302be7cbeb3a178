"""A queue of requests that are handled one at a time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TypeVar

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")


class SerialQueue:
    """Begins a request when the one before it is answered.

    Args:
        decides: whether requests are decided here. Where not they are only sent on, and need no turn: the one before
            may stay unanswered for as long as the database pushes back.
    """

    def __init__(self, decides: Callable[[], bool]) -> None:
        self._decides = decides
        self._waiting: deque[Callable[[], None]] = deque()
        self._unanswered = False
        self._beginning = False

    def take(
        self,
        begin: Callable[[RequestT, Callable[[ResponseT], None]], None],
        request: RequestT,
        reply: Callable[[ResponseT], None],
    ) -> None:
        """Have `begin` called in its turn; it must reply once, at once or later."""
        if not self._decides():
            begin(request, reply)
            return

        def on_response(response: ResponseT) -> None:
            self._unanswered = False
            reply(response)
            self._go_on()

        self._waiting.append(lambda: begin(request, on_response))
        self._go_on()

    def _go_on(self) -> None:
        if self._beginning:
            return  # thousands may be answered at once, which is too deep for a recursion
        self._beginning = True
        try:
            while self._waiting and not self._unanswered:
                self._unanswered = True
                self._waiting.popleft()()
        except Exception:
            self._unanswered = False  # a request that brings out a bug fails alone, and is never answered here
            raise
        finally:
            self._beginning = False
