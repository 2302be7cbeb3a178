"""Background work that only its owner can end."""

import asyncio
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Final, override

RESTART_SECONDS: Final = 0.01
"""Not at once, so that a program which cancels tasks until none is left gets to its end."""


class _HiddenTask[T](asyncio.Task[T]):
    """A task that `asyncio.all_tasks` leaves out, because it lists those that name the loop. It must not be awaited."""

    @override
    def get_loop(self) -> Any:
        return None


class Background[T](asyncio.Future[T]):
    """Runs `work` like a task, but calls it again if anything other than `cancel` of this object cancels it.

    `asyncio.run` and many signal handlers cancel all tasks at once. The program's cleanup then still needs the
    client's tasks, to commit, to ack and to leave. So `work` must be able to go on from any of its `await`s.

    `hidden` keeps the task out of `asyncio.all_tasks`. That is for work which must not even be interrupted: gRPC ends a
    stream whose read or write is cancelled.
    """

    def __init__(self, work: Callable[[], Coroutine[Any, Any, T]], *, hidden: bool = False) -> None:
        super().__init__(loop=asyncio.get_running_loop())
        self._work = work
        self._hidden = hidden
        self._cancel_requested = False
        self._restart: asyncio.TimerHandle | None = None
        """Set while no task runs the work. Unlike a task, a timer is out of reach of `asyncio.all_tasks`."""
        self._start()

    def _start(self) -> None:
        self._restart = None
        loop = self.get_loop()
        self._task = _HiddenTask(self._work(), loop=loop) if self._hidden else loop.create_task(self._work())
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[T]) -> None:
        if task.cancelled() and not self._cancel_requested:
            _RESTARTED[id(self)] = self
            self._restart = self.get_loop().call_later(RESTART_SECONDS, self._start)
        elif task.cancelled():
            super().cancel()
        elif (error := task.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(task.result())

    @override
    def cancel(self, msg: Any = None) -> bool:
        """End the work for good. As with a task, this object is done only once the work has cleaned up."""
        if self.done():
            return False
        self._cancel_requested = True
        if self._restart is not None:
            self._restart.cancel()
            return super().cancel(msg)
        self._task.cancel(msg)
        return True


_RESTARTED: weakref.WeakValueDictionary[int, Background[Any]] = weakref.WeakValueDictionary()


async def end_restarted() -> None:
    """End the work that has outlived a cancellation of all tasks, because the running loop is about to be closed."""
    loop = asyncio.get_running_loop()
    restarted = (reference() for reference in _RESTARTED.valuerefs())
    if running := [one for one in restarted if one is not None and one.get_loop() is loop and one.cancel()]:
        await asyncio.wait(running)
