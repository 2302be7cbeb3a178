"""Turns the first SIGINT or SIGTERM into a graceful stop."""

import asyncio
import math
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

from quorumlog.util.clock import monotonic

REPEAT_SECONDS = 0.2
"""A SIGTERM this soon after the first is the same request: `timeout` signals its child, and then the process group."""

_IN_BLOCK = ContextVar("quorumlog.in_signal_block", default=False)
# Shared, because the blocks of several asyncio tasks end in any order.
_STOPS: list[Callable[[], None]] = []
_PREVIOUS: dict[int, Any] = {}


@contextmanager
def stopping_on_signal(stop: Callable[[], None], *, enabled: bool = True) -> Iterator[None]:
    """In the main thread, let the first signal call `stop` and the program's own handler. The next acts as usual."""
    if not enabled or threading.current_thread() is not threading.main_thread():
        yield
        return
    _STOPS.append(stop)
    try:
        for number in (signal.SIGINT, signal.SIGTERM):
            if (previous := signal.getsignal(number)) not in (_on_signal, signal.SIG_IGN, None):
                _PREVIOUS[number] = previous
                with suppress(ValueError):  # an embedded interpreter
                    signal.signal(number, _on_signal)
        with _in_block():
            yield
    finally:
        _STOPS.remove(stop)
        if not _STOPS:
            _restore()


def _on_signal(number: int, frame: FrameType | None) -> None:
    previous = _PREVIOUS[number]
    _restore()
    for stop in _STOPS:
        stop()
    # asyncio.run installs a handler that cancels the main task.
    of_asyncio = isinstance(getattr(getattr(previous, "func", None), "__self__", None), asyncio.Runner)
    if callable(previous) and previous is not signal.default_int_handler and not of_asyncio:
        previous(number, frame)


def _restore() -> None:
    for number, previous in _PREVIOUS.items():
        if signal.getsignal(number) is _on_signal:
            signal.signal(number, previous)


@contextmanager
def _in_block() -> Iterator[None]:
    before = _IN_BLOCK.get()
    _IN_BLOCK.set(True)
    try:
        yield
    finally:
        _IN_BLOCK.set(before)


@dataclass(eq=False)
class Termination:
    """One block of `exiting_on_sigterm`."""

    stop: Callable[[], None]
    signalled_at: float | None = None
    finished: bool = False
    workers: list[Callable[[], None]] = field(default_factory=list)
    """The blocks of `stopping_on_signal` that the same signal has stopped."""

    def must_wait(self) -> bool:
        """Call when the work is finished. Returns whether an exit now would cut off other tasks that are stopping."""
        self.finished = True
        busy = any(not one.finished for one in _TERMINATIONS) or any(stop in _STOPS for stop in self.workers)
        return busy and self.signalled_at is not None


_TERMINATIONS: list[Termination] = []


def is_exiting() -> bool:
    """Whether a block of `exiting_on_sigterm` is about to raise SystemExit."""
    return any(one.signalled_at is not None for one in _TERMINATIONS)


@contextmanager
def exiting_on_sigterm(stop: Callable[[], None]) -> Iterator[Termination]:
    """Where SIGTERM would kill the process, let it call `stop`, and raise SystemExit(143) when the block has ended.

    A second SIGTERM kills. This does nothing outside the main thread, or within another block of this module, whose
    current work must be finished in full.
    """
    termination = Termination(stop)
    if _IN_BLOCK.get():
        yield termination
        return
    try:
        if _replace_sigterm((signal.SIG_DFL, _on_sigterm), _on_sigterm):
            _TERMINATIONS.append(termination)
            if (signalled_at := _TERMINATIONS[0].signalled_at) is not None:
                termination.signalled_at = signalled_at
                stop()
        with _in_block():
            yield termination
    finally:
        if termination in _TERMINATIONS:
            _TERMINATIONS.remove(termination)
            if not _TERMINATIONS:
                _replace_sigterm((_on_sigterm,), signal.SIG_DFL)
    if termination.signalled_at is not None:
        request = SystemExit(128 + signal.SIGTERM)
        if (loop := asyncio._get_running_loop()) is not None:
            _hide_from_log(loop, request)
        raise request


def _hide_from_log(loop: asyncio.AbstractEventLoop, request: SystemExit) -> None:
    """An exit from a child task also ends its parents, which asyncio would log as "exception was never retrieved"."""
    previous = loop.get_exception_handler() or type(loop).default_exception_handler

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if context.get("exception") is not request:
            previous(loop, context)

    loop.set_exception_handler(handle)


def _replace_sigterm(expected: tuple[object, ...], handler: Any) -> bool:
    """Replace an expected handler, also behind `_on_signal`, which passes signals on."""
    current = signal.getsignal(signal.SIGTERM)
    chained = current is _on_signal
    if (_PREVIOUS[signal.SIGTERM] if chained else current) not in expected:
        return False
    try:
        signal.signal(signal.SIGTERM, current if chained else handler)
    except ValueError:  # not the main thread
        return False
    if chained:
        _PREVIOUS[signal.SIGTERM] = handler
    return True


def _on_sigterm(number: int, _: FrameType | None) -> None:
    now = monotonic()
    first_at = _TERMINATIONS[0].signalled_at if _TERMINATIONS else -math.inf
    if first_at is None:
        for one in _TERMINATIONS:
            one.signalled_at, one.workers = now, _STOPS.copy()
            one.stop()
    elif now - first_at > REPEAT_SECONDS:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def _after_fork() -> None:
    _restore()
    _TERMINATIONS.clear()
    _IN_BLOCK.set(False)
    _replace_sigterm((_on_sigterm,), signal.SIG_DFL)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)  # multiprocessing ends its children with SIGTERM
