"""Runs a coroutine with other context variables, at a fraction of the cost of a task."""

import types
from collections.abc import Awaitable, Callable, Generator
from contextvars import Context
from typing import Any


@types.coroutine
def await_in(context: Context, awaitable: Awaitable[object]) -> Generator[Any, Any, object]:
    """Await it in the current task, with `context` as the current one for each of its steps."""
    coroutine = awaitable if isinstance(awaitable, types.CoroutineType) else _as_coroutine(awaitable)
    step: Callable[[Any], object] = coroutine.send
    argument: object = None
    while True:
        try:
            waits_for = context.run(step, argument)
        except StopIteration as end:
            return end.value
        try:
            step, argument = coroutine.send, (yield waits_for)
        except BaseException as error:  # noqa: BLE001 - passed on, as `await` does
            step, argument = coroutine.throw, error


async def _as_coroutine(awaitable: Awaitable[object]) -> object:
    return await awaitable
