"""A process: an event loop of its own on the common timeline, and threads that wait for a disk."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextvars import Context
from functools import partial
from typing import Any, Final, cast, override

from quorumlog.chaos.outages.disk import Disk
from quorumlog.chaos.sim.cluster.clocks import NodeClock
from quorumlog.chaos.sim.cluster.timeline import Timeline

LATE_SECONDS: Final = 1e-5
"""Added to every timer and loop iteration, so that a sleeper finds its deadline passed and a busy loop advances
time.
"""

CALLBACKS_PER_TURN_MAX: Final = 1000
LOOK_AGAIN_SECONDS: Final = 0.1
"""How often a blocked thread checks whether it can continue."""


class _Task(asyncio.Task[Any]):
    """Hashes by creation number and not by address, so that sets of tasks iterate in a deterministic order."""

    def __init__(self, number: int, coroutine: Coroutine[Any, Any, Any], **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    @override
    def __hash__(self) -> int:
        return self._number


class Process(asyncio.BaseEventLoop):
    """An event loop whose callbacks run as events of the timeline. An uncaught exception fails the run."""

    def __init__(self, timeline: Timeline, host: str, clock: NodeClock, disk: Disk) -> None:
        super().__init__()
        self.timeline = timeline
        self.host = host
        self.clock = clock
        self.disk = disk
        self.alive = True
        self.stopped = False
        """As by SIGSTOP: nothing of it runs."""
        self.blocked = False
        """The loop is in a call that does not return. Pings are still answered, as by a proxy."""
        self.turn_seconds = 0.0
        """Extra time that each loop iteration takes. If set, a `call_soon` callback waits for the next iteration."""
        self._due: deque[asyncio.Handle] = deque()
        self._awake = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._tasks_made = 0

    @override
    def time(self) -> float:
        """Return the machine's monotonic seconds."""
        return self.clock.now()

    @override
    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        """See asyncio."""
        handle = asyncio.Handle(callback, args, self, context)
        self._due.append(handle)
        if not self._awake:
            self.wake()
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    @override
    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """See asyncio."""
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        seconds = max(self.clock.world_time(when) - self.timeline.clock.now(), 0.0)
        self.timeline.after(seconds + LATE_SECONDS, partial(self._ring, handle))
        return handle

    def _ring(self, handle: asyncio.TimerHandle) -> None:
        if not handle.cancelled():
            self._due.append(handle)
            if not self._awake:
                self._turn()

    @override
    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        """See asyncio."""
        self._tasks_made += 1
        task = _Task(self._tasks_made, coro, loop=self, **options)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    @override
    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """See asyncio."""
        return asyncio.wrap_future(Thread(self, "asyncio").submit(partial(func, *args)), loop=self)

    @override
    async def getaddrinfo(self, *_: object, **__: object) -> list[Any]:
        """Succeed for any host name."""
        return []

    @override
    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """End the run."""
        if self.alive:
            self.timeline.fail(context.get("exception") or RuntimeError(context["message"]))

    def wake(self) -> None:
        """Schedule the next loop iteration."""
        self._awake = True
        self.timeline.after(LATE_SECONDS + self.turn_seconds, self._turn)

    def _turn(self) -> None:
        self._awake = True  # stays set while stopped or blocked; the fault calls `wake` when it ends
        if self.alive and not (self.stopped or self.blocked):
            self._run_due()
            self._awake = False
            if self._due or self.turn_seconds:
                self.wake()

    def _run_due(self) -> None:
        asyncio._set_running_loop(self)
        try:
            for _ in range(len(self._due) if self.turn_seconds else CALLBACKS_PER_TURN_MAX):
                if not self._due:
                    break
                handle = self._due.popleft()
                if not handle.cancelled():
                    handle._run()
        finally:
            asyncio._set_running_loop(None)

    def end(self) -> None:
        """End the process, and unwind its tasks now that they can have no effect. The garbage collector would do that
        in the middle of another process.
        """
        self.alive = False
        while self._tasks:
            for task in list(self._tasks):
                task.cancel()
            self._run_due()
        self.close()


def this_process() -> Process:
    """The process that is running now."""
    return cast("Process", asyncio.get_running_loop())


class Blocks(Exception):
    """A piece of work would wait for something: it is tried again later."""


class Thread:
    """Stands in for an executor or Workers: one piece of work after the other, each as slow as the disk."""

    def __init__(self, process: Process, name: str) -> None:
        self._process = process
        self._name = name
        self._work: deque[tuple[Callable[[], object], Future[Any]]] = deque()

    def submit(self, work: Callable[[], object]) -> Future[Any]:
        """See Executor."""
        future: Future[Any] = Future()
        self._work.append((work, future))
        if len(self._work) == 1:
            self._later(self._perform)
        return future

    def run(self, work: Callable[[], object], finished: Callable[[Any, BaseException | None], None]) -> None:
        """See Workers."""

        def tell(future: Future[Any]) -> None:
            error = future.exception()
            self._process.call_soon(finished, future.result() if error is None else None, error)

        self.submit(work).add_done_callback(tell)

    def shutdown(self, *, wait: bool = True) -> None:
        """Raise Blocks while work is pending, so only another thread can wait. Work is not cancelled: it ends with the
        process.
        """
        if wait and self._work:
            raise Blocks

    def _later(self, step: Callable[[], None]) -> None:
        process = self._process

        def go_on() -> None:
            if not process.alive:
                return
            if process.stopped or self._name in process.disk.hanging:
                process.timeline.after(LOOK_AGAIN_SECONDS, go_on)
            else:
                step()

        process.timeline.after(process.disk.seconds() / 2, go_on)

    def _perform(self) -> None:
        """Run the work midway through its duration, so that a sync does not cover writes made near its end."""
        work, future = self._work[0]
        try:
            tell = partial(future.set_result, work())
        except Blocks:
            self._process.timeline.after(LOOK_AGAIN_SECONDS, partial(self._later, self._perform))
            return
        except Exception as error:  # noqa: BLE001 # as an executor does
            tell = partial(future.set_exception, error)

        def finish() -> None:
            self._work.popleft()
            if self._work:
                self._later(self._perform)
            if not future.cancelled():
                tell()

        self._later(finish)
