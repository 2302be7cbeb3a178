"""Two facts that Python reveals only through stack frames: why a loop ended, and whether a signal handler runs."""

import contextlib
import dis
import gc
import inspect
import opcode
import signal
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import cache, lru_cache
from types import CodeType, FrameType, TracebackType
from typing import Any, Self, TypeVar

from quorumlog.util.bytecode import instruction_at, may_swallow_exception, reachable_after_exception

_L = TypeVar("_L", bound="_LoopEnd")

# These pass an exception on without adding to its traceback, as at the end of a `finally` block.
_RERAISES = ("RERAISE", "RAISE_VARARGS", "END_ASYNC_FOR", "CLEANUP_THROW")
# These drop a variable or a caught exception. An iterator that goes with it has outlived its loop.
_DROPS = ("POP_EXCEPT", "STORE_", "DELETE_")
_BEFORE_LOOP = ("CACHE", "PRECALL", "CALL", "GET_ITER", "GET_AITER", "EXTENDED_ARG")
_GENERATORS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


class Loops:
    """The loops over one consumer. Calls `redeliver` after each loop that failed, or may have."""

    def __init__(self) -> None:
        self.open = False
        """Whether the last loop is running, or has ended for an unknown reason."""
        self._count = 0
        self._looped = False
        """Whether the last iterator went to a loop or a wrapper. Otherwise it is advanced with `next()`."""
        self._last: Callable[[], _LoopEnd | None] = lambda: None
        self._last_read = _LastRead()

    def start(
        self,
        kind: type[_L],
        step: Callable[[], Any],
        frame: FrameType,
        redeliver: Callable[[], None],
        *,
        iterating: bool = True,
    ) -> _L:
        """Return an iterator for `frame`. `iterating` says whether it has called `__iter__` or `__aiter__`."""
        last = self._last()
        nested = last is not None and last.encloses(frame)
        if not nested:
            if self.open and self._looped and not self._last_read.rules_out_exception(frame):
                redeliver()
            self._last_read.place = None
            self._count += 1
            self.open, self._looped = True, False
        number = self._count

        def on_end(failed: bool) -> None:
            if number == self._count:
                if not nested:
                    self.open = not _detects_failed_loops()
                if failed:
                    redeliver()

        def on_iter(caller: FrameType) -> None:
            if number == self._count and caller.f_lasti not in _iter_calls(caller.f_code):
                self._looped = True

        if iterating:
            on_iter(frame)
        may_be_kept = frame.f_code.co_flags & _GENERATORS or not _starts_loop(frame.f_code, frame.f_lasti)
        if may_be_kept and not nested and (self._looped or not iterating):
            step = self._last_read.watch(step)
        iterator = kind(step, on_iter, on_end, frame)
        if not nested:
            self._last = weakref.ref(iterator)
        return iterator


class _LastRead:
    """Where a kept wrapper, as in `w = enumerate(consumer)`, last asked for a record.

    Nothing is released when a loop over it ends. But if the same call of the same function has reached code that no
    exception from that loop can lead to, there was no exception.
    """

    def __init__(self) -> None:
        self.place: tuple[object, CodeType, int, tuple[tuple[CodeType, int], ...]] | None = None
        """The frame's tag, code and offset, and the code and offset of each generator in between."""

    def watch(self, step: Callable[[], Any]) -> Callable[[], Any]:
        """Return a `step` that notes its caller."""

        def watched() -> Any:
            try:
                frame = sys._getframe(1)
            except ValueError:  # called by an extension's own thread
                self.place = None
                return step()
            generators: tuple[tuple[CodeType, int], ...] = ()
            while (code := frame.f_code).co_flags & _GENERATORS and (caller := frame.f_back) is not None:
                generators += ((code, frame.f_lasti),)
                frame = caller
            if (tag := frame.f_trace) is None:
                tag = frame.f_trace = _FrameTag()
            self.place = tag, code, frame.f_lasti, generators
            return step()

        return watched

    def rules_out_exception(self, frame: FrameType) -> bool:
        """Whether `frame` cannot be running if an exception ended the loop that read last."""
        if self.place is None:
            return False
        tag, code, offset, generators = self.place
        stack = list(_stack(frame))
        if not isinstance(tag, _FrameTag) or not any(one.f_trace is tag for one in stack):
            return False
        return not any(may_swallow_exception(*place) for place in generators) and not any(
            one.f_code is reader and one.f_lasti in reachable_after_exception(reader, at)
            for reader, at in ((code, offset), *generators)
            for one in stack
        )


class _FrameTag:
    """Identifies one call of a function, as a trace function that does nothing. It does not turn tracing on.

    A frame has no weak references, its id is reused, and holding it would keep its variables alive.
    """

    def __call__(self, *_: object) -> None:
        return None


class _LoopEnd:
    """The iterator of one `for` or `async for` loop. It calls `on_end(failed)` when the loop is left.

    Python does not tell an iterator whether `break` or an exception ended its loop. But it releases the iterator at
    once, while the loop's frame is still at the instruction that raised or re-raised. If the iterator is released
    later, the reason is unknown and `on_end` is not called.

    Args:
        step: the `__next__` or `__anext__` to call. It is stored in a slot of that name, to save a call per record.
        on_iter: hears of each frame that iterates over this iterator.
        on_end: see above.
        frame: the frame that started the loop.
        outer: the iterator that this loop runs over. It may be kept in a variable, and then outlives the loop.
    """

    __slots__ = ("__weakref__", "_caller", "_codes", "_on_end", "_on_iter", "_outer", "_reference", "_start")
    _STEP: str

    def __init__(
        self,
        step: Callable[[], Any],
        on_iter: Callable[[FrameType], None],
        on_end: Callable[[bool], None],
        frame: FrameType,
        outer: object = None,
    ) -> None:
        setattr(self, self._STEP, step)
        self._outer = outer
        self._on_iter = on_iter
        self._on_end = on_end
        self._reference = weakref.ref(self)
        self._start = id(frame), frame.f_lasti
        self._codes = [frame.f_code]  # not the frames: they refer to this object
        while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:
            frame = frame.f_back
            self._codes.append(frame.f_code)
        self._caller = None if frame.f_back is None else (frame.f_back.f_code, frame.f_back.f_lasti)

    def _inner(self, frame: FrameType) -> Self:
        self._on_iter(frame)
        return type(self)(getattr(self, self._STEP), self._on_iter, self._on_end, frame, self)

    def encloses(self, frame: FrameType) -> bool:
        """Whether `frame` runs in the body of the `for` statement that created this iterator."""
        (frame_id, at), code = self._start, self._codes[0]
        return _starts_loop(code, at) and any(
            id(one) == frame_id and one.f_code is code and one.f_lasti > at for one in _stack(frame)
        )

    def __del__(self, finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if finalizing() or self._reference() is None:  # the cycle collector clears weak references first
            return
        own = sys._getframe()
        frame, unreferenced = own.f_back, sys.getrefcount(own)
        del own
        # A generator that wraps the loop is closed in the same way after `break` and after an exception.
        while frame is not None and _is_closing_generator(frame):
            frame = frame.f_back
        if frame is None or not self._belongs_to(frame):
            return
        if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR and _is_at_yield(frame):
            return  # closed later, by the event loop
        if sys.getrefcount(frame) > unreferenced and _is_raising(frame):
            self._on_end(True)
        elif not _instruction(frame).startswith(_DROPS):
            self._on_end(False)

    def _belongs_to(self, frame: FrameType) -> bool:
        """Whether the function that started the loop is on the stack, or is just returning to `frame`."""
        return (frame.f_code, frame.f_lasti) == self._caller or any(one.f_code in self._codes for one in _stack(frame))


class LoopIterator(_LoopEnd):
    """For `for`."""

    __slots__ = ("__next__",)
    __next__: Any
    _STEP = "__next__"

    def __iter__(self) -> Self:
        return self._inner(sys._getframe(1))

    def close(self) -> None:
        """Do nothing. Callers may treat this as a generator."""


class AsyncLoopIterator(_LoopEnd):
    """For `async for`."""

    __slots__ = ("__anext__",)
    __anext__: Any
    _STEP = "__anext__"

    def __aiter__(self) -> Self:
        return self._inner(sys._getframe(1))

    async def aclose(self) -> None:
        """Do nothing. Callers may treat this as a generator."""


def _starts_loop(code: CodeType, offset: int) -> bool:
    """Whether what is created at `offset` goes straight into a `for` statement."""
    names = (opcode.opname[one] for one in code.co_code[offset::2])
    return next((name for name in names if not name.startswith(_BEFORE_LOOP)), "") in ("FOR_ITER", "GET_ANEXT")


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


@lru_cache(maxsize=256)
def _iter_calls(code: CodeType) -> set[int]:
    """The offsets of the instructions that call `iter` or `aiter` on a variable or an attribute."""
    offsets: set[int] = set()
    loaded: list[object] = []
    for one in dis.get_instructions(code):
        if one.opname in ("PRECALL", "CALL") and one.arg == 1 and loaded[-2:-1] in (["iter"], ["aiter"]):
            offsets.add(one.offset)
        if one.opname not in ("LOAD_ATTR", "PUSH_NULL", "PRECALL", "EXTENDED_ARG"):
            loaded.append(one.argval if one.opname in ("LOAD_GLOBAL", "LOAD_NAME") else None)
    return offsets


def _instruction(frame: FrameType) -> str:
    return instruction_at(frame.f_code, frame.f_lasti)


def _is_closing_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR) and _is_at_yield(frame)


def _is_at_yield(frame: FrameType) -> bool:
    return _instruction(frame) in ("YIELD_VALUE", "RESUME")


def _is_raising(frame: FrameType) -> bool:
    """This scans the heap, so the caller checks first that something refers to the frame."""
    raised_at = {one.tb_lasti for one in gc.get_referrers(frame) if type(one) is TracebackType}
    return frame.f_lasti in raised_at or (bool(raised_at) and _instruction(frame) in _RERAISES)


@cache
def _detects_failed_loops() -> bool:
    """Whether `LoopIterator` recognizes an exception on this interpreter."""
    ends: list[bool] = []

    def fail() -> None:
        for _ in LoopIterator(int, lambda _: None, ends.append, sys._getframe()):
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
        if any(name not in values for name in (*names, rest) if name) and _is_installed_handler(frame):
            return True  # it has run `del signum, frame`
        frame = caller
    return False


def _is_installed_handler(frame: FrameType) -> bool:
    return any(getattr(signal.getsignal(one), "__code__", None) is frame.f_code for one in signal.valid_signals())
