"""Runs coroutines on callbacks. Unlike asyncio it needs no event loop, so the simulator can drive them."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any, Generic, TypeVar

T = TypeVar("T")
Task = Coroutine[Any, Any, None]
Schedule = Callable[[Callable[[], None]], object]


class Callback(Generic[T]):
    """`await Callback(start)` calls `start(done)`, and returns what is first passed to `done`.

    If `start` raises instead, so does the `await`.
    """

    def __init__(self, start: Callable[[Callable[[T], None]], object]) -> None:
        self.start = start

    def __await__(self) -> Generator[Callback[T], T, T]:
        return (yield self)


def run(task: Task, schedule: Schedule) -> None:
    """Run a task up to its next wait. It continues through `schedule`, never inside the code that calls back."""
    _resume(task, schedule, task.send, None)


def pause() -> Callback[None]:
    """Await this to let other scheduled work run first."""
    return Callback(lambda done: done(None))


def _resume(task: Task, schedule: Schedule, step: Callable[[T], Callback[object]], value: T) -> None:
    waiting = True

    def done(result: object) -> None:
        nonlocal waiting
        if waiting:
            waiting = False
            schedule(partial(_resume, task, schedule, task.send, result))

    try:
        awaited = step(value)
    except StopIteration:
        return
    try:
        awaited.start(done)
    except Exception as error:
        if not waiting:  # the task already has its result
            raise
        waiting = False
        _resume(task, schedule, task.throw, error)
