"""Runs the client's event loop under gevent, where its thread is a greenlet."""

import asyncio
import sys
from functools import cache
from typing import Any, override

import greenlet
from gevent import get_hub
from gevent.selectors import GeventSelector

from quorumlog.util.process import PROCESS

_OUTSIDE = "_quorumlog_other_state"


class _Selector(GeventSelector):  # type: ignore[misc]
    """Greenlets survive a fork. The copy of the loop in the child must not touch the parent's sockets."""

    def __init__(self) -> None:
        super().__init__()
        self._process = PROCESS.generation

    @override
    def select(self, timeout: float | None = None) -> Any:
        events = super().select(timeout)
        while self._process != PROCESS.generation:
            get_hub().switch()
        return events


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a loop that only the current greenlet sees.

    asyncio keeps the running loop per OS thread. If other greenlets saw it, a second client could not start, and Django
    would refuse every database query as running "in an async context".
    """
    _trace_switches(get_hub())
    current = greenlet.getcurrent()
    setattr(current, _OUTSIDE, (None, None, (None, None)))
    _swap_state(current)
    return asyncio.SelectorEventLoop(_Selector())


def _swap_state(owner: object) -> None:
    other = getattr(owner, _OUTSIDE, None)
    if other is None:
        return
    loop = asyncio._get_running_loop()
    # The current task also belongs to the OS thread, and a greenlet can switch inside a task.
    task: asyncio.Task[Any] | None = None
    if loop is not None and (task := asyncio.current_task(loop)) is not None:
        asyncio._leave_task(loop, task)
    setattr(owner, _OUTSIDE, (loop, task, sys.get_asyncgen_hooks()))
    other_loop, other_task, other_hooks = other
    asyncio._set_running_loop(other_loop)
    if other_task is not None:
        asyncio._enter_task(other_loop, other_task)
    sys.set_asyncgen_hooks(*other_hooks)


@cache
def _trace_switches(_hub: object) -> None:
    """Swap asyncio's state on each switch from or to a loop's greenlet. Installed once per hub, that is, per thread."""

    def trace(event: str, origin_and_target: Any) -> None:
        for one in origin_and_target:
            _swap_state(one)
        if previous is not None:
            previous(event, origin_and_target)

    previous = greenlet.settrace(trace)
