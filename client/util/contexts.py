"""Runs a coroutine with other context variables, at a fraction of the cost of a task."""

import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context
from typing import Any


@types.coroutine
def continue_in(
    context: Context, coroutine: Coroutine[Any, Any, object], waits_for: object
) -> Generator[Any, Any, object]:
    """Await the rest of a coroutine whose first step has yielded `waits_for`. Each step runs in `context`."""
    step: Callable[[Any], object]
    while True:
        try:
            step, argument = coroutine.send, (yield waits_for)
        except BaseException as error:  # noqa: BLE001 - passed on, as `await` does
            step, argument = coroutine.throw, error
        try:
            waits_for = context.run(step, argument)
        except StopIteration as end:
            return end.value


async def as_coroutine(awaitable: Awaitable[object]) -> object:
    return await awaitable
