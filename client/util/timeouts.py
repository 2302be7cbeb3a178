"""Timeouts that also work in a task that is cleaning up after its cancellation.

They are no asynchronous generators, because `asyncio.run` closes those while the client's tasks are still at work.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from types import TracebackType


class within:  # noqa: N801 - used like a function, as `contextlib.suppress` is
    """Like `asyncio.timeout` since Python 3.11.3. Older versions, as on Debian 12, raise CancelledError instead if the
    task was cancelled earlier (CPython issue 102780).

    Raises:
        TimeoutError: `seconds` have passed; None: never.
    """

    def __init__(self, seconds: float | None) -> None:
        self._seconds = seconds

    async def __aenter__(self) -> asyncio.Timeout:
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        self._cancelled_before = task.cancelling()
        self._scope = asyncio.timeout(self._seconds)
        return await self._scope.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._scope.__aexit__(kind, error, trace)
        is_only_own = self._task.cancelling() <= self._cancelled_before
        if isinstance(error, asyncio.CancelledError) and self._scope.expired() and is_only_own:
            raise TimeoutError from error


class InterruptedBy:
    """Runs `watch` beside the block. If that returns first, the block is interrupted, and raises the returned error."""

    def __init__(self, watch: Callable[[], Awaitable[Exception]]) -> None:
        self._watch = watch
        self._timeout = within(None)

    async def __aenter__(self) -> None:
        self._scope = await self._timeout.__aenter__()
        self._watching = asyncio.ensure_future(self._interrupt())

    async def _interrupt(self) -> Exception:
        error = await self._watch()
        self._scope.reschedule(-math.inf)
        return error

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._watching.cancel()
        try:
            await self._timeout.__aexit__(kind, error, trace)
        except TimeoutError:
            raise self._watching.result() from None
