"""Two facts that Python reveals only through stack frames: why a loop ended, and whether a signal handler runs."""

import contextlib
import gc
import inspect
import opcode
import sys
from collections.abc import Callable
from functools import cache
from types import FrameType, TracebackType
from typing import Any, Self

_AT_YIELD = {opcode.opmap["YIELD_VALUE"], opcode.opmap["RESUME"]}


class _LoopEnd:
    """The iterator of one `for` or `async for` loop. It calls `on_end(failed)` when the loop is left.

    Python does not tell an iterator whether `break` or an exception ended its loop. But it releases the iterator at
    once, and after an exception a traceback points to the instruction that the loop's frame is at. If the iterator is
    released at any other place, the reason is unknown and `on_end` is not called.

    Args:
        step: the `__next__` or `__anext__` to call. It is stored in a slot of that name, to save a call per record.
        on_end: see above.
        frame: the frame that started the loop.
        outer: the iterator that this loop runs over. It may be kept in a variable, and then outlives the loop.
    """

    __slots__ = ("_caller", "_codes", "_on_end", "_outer")
    _STEP: str

    def __init__(
        self, step: Callable[[], Any], on_end: Callable[[bool], None], frame: FrameType, outer: object = None
    ) -> None:
        setattr(self, self._STEP, step)
        self._outer = outer
        self._on_end = on_end
        self._codes = [frame.f_code]  # not the frames: they refer to this object
        while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:
            frame = frame.f_back
            self._codes.append(frame.f_code)
        self._caller = None if frame.f_back is None else (frame.f_back.f_code, frame.f_back.f_lasti)

    def __del__(self, finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if finalizing():
            return
        own = sys._getframe()
        frame, unreferenced = own.f_back, sys.getrefcount(own)
        del own
        # A generator that wraps the loop is closed in the same way after `break` and after an exception.
        while frame is not None and _is_closing_generator(frame):
            frame = frame.f_back
        if frame is None or not (frame.f_code in self._codes or (frame.f_code, frame.f_lasti) == self._caller):
            return
        if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR and _is_at_yield(frame):
            return  # closed later, by the event loop
        self._on_end(sys.getrefcount(frame) > unreferenced and _is_raising(frame))


class LoopIterator(_LoopEnd):
    """For `for`."""

    __slots__ = ("__next__",)
    __next__: Any
    _STEP = "__next__"

    def __iter__(self) -> Self:
        return type(self)(self.__next__, self._on_end, sys._getframe(1), self)

    def close(self) -> None:
        """Do nothing. Callers may treat this as a generator."""


class AsyncLoopIterator(_LoopEnd):
    """For `async for`."""

    __slots__ = ("__anext__",)
    __anext__: Any
    _STEP = "__anext__"

    def __aiter__(self) -> Self:
        return type(self)(self.__anext__, self._on_end, sys._getframe(1), self)

    async def aclose(self) -> None:
        """Do nothing. Callers may treat this as a generator."""


def _is_closing_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR) and _is_at_yield(frame)


def _is_at_yield(frame: FrameType) -> bool:
    return frame.f_code.co_code[frame.f_lasti] in _AT_YIELD


def _is_raising(frame: FrameType) -> bool:
    """This scans the heap, so the caller checks first that something refers to the frame."""
    return any(type(one) is TracebackType and one.tb_lasti == frame.f_lasti for one in gc.get_referrers(frame))


@cache
def detects_failed_loops() -> bool:
    """Whether `LoopIterator` recognizes an exception on this interpreter."""
    ends: list[bool] = []

    def fail() -> None:
        for _ in LoopIterator(int, ends.append, sys._getframe()):
            raise LookupError

    with contextlib.suppress(LookupError):
        fail()
    return True in ends


def in_signal_handler() -> bool:
    """Whether a signal handler is on the stack: a function that was passed the very frame that it interrupted."""
    frame = sys._getframe(1)
    while (caller := frame.f_back) is not None:
        names, rest, _, values = inspect.getargvalues(frame)
        extra = values.get(rest or "")
        if any(one is caller for one in (*map(values.get, names), *(extra if isinstance(extra, tuple) else ()))):
            return True
        frame = caller
    return False
