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
from typing import Any, Self

from quorumlog.util.bytecode import instruction_at, may_swallow_exception, reachable_after_exception

_Places = tuple[tuple[CodeType, int], ...]

# These pass an exception on without adding to its traceback, as at the end of a `finally` block.
_RERAISES = ("RERAISE", "RAISE_VARARGS", "END_ASYNC_FOR", "CLEANUP_THROW")
# These drop a variable or a caught exception. An iterator that goes with it has outlived its loop.
_DROPS = ("POP_EXCEPT", "STORE_", "DELETE_")
_BEFORE_LOOP = ("CACHE", "CALL", "GET_ITER", "GET_AITER", "EXTENDED_ARG")
_GENERATORS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


class Loops:
    """The loops over one consumer. Calls `redeliver` after each loop that failed, or may have."""

    def __init__(self) -> None:
        self.open = False
        """Whether the last loop is running, or has ended for an unknown reason."""
        self._count = 0
        self._looped = False
        """Whether the last iterator went to a loop or a wrapper. Otherwise it came from `iter()` or `batches()`."""
        self._last: Callable[[], _LoopEnd | None] = lambda: None
        self._last_read = _LastRead()

    @property
    def _may_be_loop(self) -> bool:
        return self._looped or self._last_read.handed_on

    def start[L: _LoopEnd](
        self,
        kind: type[L],
        step: Callable[[], Any],
        frame: FrameType,
        redeliver: Callable[[], None],
        *,
        iterating: bool = True,
    ) -> L:
        """Return an iterator for `frame`. `iterating` says whether it has called `__iter__` or `__aiter__`."""
        last = self._last()
        nested = last is not None and last.encloses(frame)
        may_be_kept = frame.f_code.co_flags & _GENERATORS or not _starts_loop(frame.f_code, frame.f_lasti)
        if not nested:
            if self.open and self._may_be_loop and not self._last_read.rules_out_exception(frame):
                redeliver()
            self._last_read.place = None
            self._count += 1
            self.open, self._looped = True, not may_be_kept
        number, code, last_read = self._count, frame.f_code, self._last_read

        def on_release(releaser: FrameType, failed: bool, in_starter: bool) -> None:
            if number != self._count or not (in_starter or last_read.is_reader(releaser)):
                return
            if not may_be_kept:
                known = releaser.f_code is code
            else:
                known = not self._may_be_loop or last_read.is_over(releaser)
            if not nested and (failed or (known and not _instruction(releaser).startswith(_DROPS))):
                self.open = not _detects_failed_loops()
            if failed:
                redeliver()

        def on_iter(caller: FrameType) -> None:
            if number == self._count and not nested:
                self.open = True
                self._looped |= caller.f_lasti not in _iter_calls(caller.f_code)
                if caller.f_code is not code:  # a wrapper has it, and may outlive the `for` statement
                    self._last = lambda: None

        if iterating:
            on_iter(frame)
        if may_be_kept and not nested:
            step = last_read.watch(step, frame)
        iterator = kind(step, on_iter, on_release, frame)
        if not nested:
            self._last = weakref.ref(iterator)
        return iterator


class _LastRead:
    """Where a kept wrapper, as in `w = enumerate(consumer)`, last asked for a record.

    Nothing is released when a loop over it ends. But if the same call of the same function has reached code that no
    exception from that loop can lead to, there was no exception.
    """

    def __init__(self) -> None:
        self.place: tuple[_FrameTag, CodeType, int, _Places] | None = None
        """The frame's tag, code and offset, and the code and offset of each generator in between."""
        self._starter: _FrameTag | None = None

    @property
    def handed_on(self) -> bool:
        """Whether the reader is not the call that created the iterator."""
        return self.place is not None and (self.place[0] is not self._starter or bool(self.place[3]))

    def watch(self, step: Callable[[], Any], starter: FrameType) -> Callable[[], Any]:
        """Return a `step` that notes its caller."""
        self._starter = _tag_of(starter)

        def watched() -> Any:
            try:
                frame = sys._getframe(1)
            except ValueError:  # called by an extension's own thread
                self.place = None
                return step()
            generators: _Places = ()
            while (code := frame.f_code).co_flags & _GENERATORS and (caller := frame.f_back) is not None:
                generators += ((code, frame.f_lasti),)
                frame = caller
            self.place = _tag_of(frame), code, frame.f_lasti, generators
            return step()

        return watched

    def is_reader(self, frame: FrameType) -> bool:
        """Whether the function of `frame` asked for the last record."""
        return self.place is not None and self.place[1] is frame.f_code

    def is_over(self, frame: FrameType) -> bool:
        """Whether reading has ended well, given that `frame` releases the iterator without raising."""
        if self.place is None:
            return True
        _, code, offset, generators = self.place
        if (code, offset) == (frame.f_code, frame.f_lasti):  # in the very call that read, as in `list(islice(...))`
            return not any(may_swallow_exception(*place) for place in generators)
        return self.rules_out_exception(frame)

    def rules_out_exception(self, frame: FrameType) -> bool:
        """Whether `frame` cannot be running if an exception ended the loop that read last."""
        if self.place is None:
            return False
        tag, code, offset, generators = self.place
        stack = list(_stack(frame))
        if not any(one.f_trace is tag for one in stack):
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


def _tag_of(frame: FrameType) -> _FrameTag:
    """A frame that a debugger traces gets a new tag each time."""
    if isinstance(trace := frame.f_trace, _FrameTag):
        return trace
    tag = _FrameTag()
    if trace is None:
        frame.f_trace = tag
    return tag


class _LoopEnd:
    """The iterator of one `for` or `async for` loop.

    Python does not tell an iterator whether `break` or an exception ended its loop. But it releases the iterator at
    once, while the loop's frame is still at the instruction that raised or re-raised. If the iterator is released
    later, the reason is unknown.

    Args:
        step: the `__next__` or `__anext__` to call. It is stored in a slot of that name, to save a call per record.
        on_iter: hears of each frame that iterates over this iterator.
        on_release: gets the frame that releases it, whether that is raising, and `_belongs_to` of it.
        frame: the frame that started the loop.
        outer: the iterator that this loop runs over. It may be kept in a variable, and then outlives the loop.
    """

    __slots__ = ("__weakref__", "_caller", "_codes", "_on_iter", "_on_release", "_outer", "_reference", "_start")
    _STEP: str

    def __init__(
        self,
        step: Callable[[], Any],
        on_iter: Callable[[FrameType], None],
        on_release: Callable[[FrameType, bool, bool], None],
        frame: FrameType,
        outer: object = None,
    ) -> None:
        setattr(self, self._STEP, step)
        self._outer = outer
        self._on_iter = on_iter
        self._on_release = on_release
        self._reference = weakref.ref(self)
        self._start = id(frame), frame.f_lasti
        self._codes = [frame.f_code]  # not the frames: they refer to this object
        while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:
            frame = frame.f_back
            self._codes.append(frame.f_code)
        self._caller = None if frame.f_back is None else (frame.f_back.f_code, frame.f_back.f_lasti)

    def _inner(self, frame: FrameType) -> Self:
        self._on_iter(frame)
        return type(self)(getattr(self, self._STEP), self._on_iter, self._on_release, frame, self)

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
        if frame is None:
            return
        if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR and _is_at_yield(frame):
            return  # closed later, by the event loop
        referenced = sys.getrefcount(frame) > unreferenced
        self._on_release(frame, referenced and _is_raising(frame), self._belongs_to(frame))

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
        if one.opname == "CALL" and one.arg == 1 and loaded[-2:-1] in (["iter"], ["aiter"]):
            offsets.add(one.offset)
        if one.opname not in ("LOAD_ATTR", "PUSH_NULL", "EXTENDED_ARG"):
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
        for _ in LoopIterator(int, lambda _: None, lambda _, failed, __: ends.append(failed), sys._getframe()):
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
