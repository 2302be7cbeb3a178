"""Finds the event loop of a thread, and runs blocking functions outside it."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context

LOOP_THREAD_NAME = "quorumlog"
"""Of the thread that runs a blocking client's event loop."""


def in_blocking_clients_loop() -> bool:
    """Whether this thread runs the event loop of a blocking client."""
    return threading.current_thread().name == LOOP_THREAD_NAME


def running_loop() -> asyncio.AbstractEventLoop | None:
    """The event loop that runs in this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


async def in_thread[T](function: Callable[[], T]) -> T:
    """Call `function` in a new daemon thread, with the current context variables.

    An executor would refuse work once the main thread has ended, and a function that hangs in it would block the exit.
    """
    returned: Future[T] = Future()
    returned.set_running_or_notify_cancel()

    def run() -> None:
        try:
            returned.set_result(function())
        except Exception as error:  # noqa: BLE001 - raised in the caller
            returned.set_exception(error)

    try:
        threading.Thread(target=copy_context().run, args=(run,), name="quorumlog-call", daemon=True).start()
    except RuntimeError:  # no thread starts while Python finalizes
        return function()
    return await asyncio.wrap_future(returned)
