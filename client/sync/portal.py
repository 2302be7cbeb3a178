"""A bridge from threads to one event loop that runs in a thread of its own."""

import asyncio
import sys
import threading
import traceback
from collections.abc import Callable, Coroutine
from typing import Any

from quorumlog.aio.log_relay import drain_relays, guard_logging
from quorumlog.errors import InvalidRequest, Outcome, TimedOut, client_closed
from quorumlog.util.clock import SIGNAL_SECONDS
from quorumlog.util.durations import Timeout, limit
from quorumlog.util.locks import Latch, check_uninterrupted
from quorumlog.util.process import PROCESS, check_process, uses_gevent
from quorumlog.util.threads import LOOP_THREAD_NAME

BLOCKED_SECONDS = 2.0


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    if uses_gevent():
        from quorumlog.sync.greenlets import new_event_loop

        return new_event_loop
    return asyncio.new_event_loop


class Portal:
    """An event loop in a daemon thread, and a way to call into it.

    Waiting happens in the calling thread on a lock that signals interrupt, so Ctrl-C ends every wait; what was waited
    for is cancelled.
    """

    def __init__(self) -> None:
        self._process = PROCESS.generation
        patcher = sys.modules.get("eventlet.patcher")
        if patcher is not None and patcher.is_monkey_patched("thread"):
            raise InvalidRequest("the blocking client does not support eventlet", hint="use gevent or threads")
        self._started = Latch()
        self._start_error: Exception | None = None
        self._on_ended: Callable[[], None] = lambda: None
        self._closed = False
        self._ended = False
        self._calls: set[_Call[Any]] = set()
        new_loop = _loop_factory()
        guard_logging()
        self._thread = threading.Thread(target=self._main, args=(new_loop,), name=LOOP_THREAD_NAME, daemon=True)
        self._thread.start()
        self._started.wait(None)
        if self._start_error is not None:
            raise self._start_error

    def _main(self, new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
        try:
            self.loop = new_loop()  # this logs, so it must not run in the calling thread
        except OSError as error:
            self._start_error = error
            return
        finally:
            self._started.open()
        self._run()
        self._on_ended()

    def _run(self) -> None:
        try:
            self.loop.run_forever()
        finally:
            self._closed = True
            self._cut_off()
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
            self._cut_off()  # cancels work that has started meanwhile
            self.loop.close()
            # A last-moment call is either seen here, or sees this flag itself. There is no lock, because a signal
            # handler that closes the portal could find it held by the call that it interrupted.
            self._ended = True
            for call in list(self._calls):
                call.ended.open()

    def _cut_off(self) -> None:
        while True:
            self.loop.run_until_complete(asyncio.sleep(0))  # starts submitted work, so that it can be cancelled
            pending = asyncio.all_tasks(self.loop)
            if not pending:
                return
            for task in pending:
                task.cancel()
            self.loop.run_until_complete(asyncio.gather(*pending, return_exceptions=True))

    def call[T](self, work: Coroutine[Any, Any, T], timeout: Timeout = None) -> T:
        """Run `work` in the loop and return its result; whatever it raises is raised here.

        `work` must keep its own `timeout`. It is given here too, for the case that the loop cannot run at all.

        Raises:
            TimedOut: `timeout` has passed and a callback blocks the loop.
            ForkedProcess: the loop belongs to the process that forked this one.
            Closed: the portal was closed before the work ended.
            InvalidRequest: called from the loop's own thread, which would then wait for itself, or by a signal handler
                for which the loop would have to wait.
        """
        call = _Call(work)
        try:
            seconds = limit("timeout", timeout)
            self.check_thread()
            if self._closed:
                raise client_closed()
        except Exception:
            work.close()
            raise
        self._calls.add(call)
        try:
            self.hand_over(call.begin)
            if not self._ended and not call.ended.wait(seconds) and not self._wait_while_running(call.ended.wait):
                raise self._blocked_error()
        except BaseException:
            self.hand_over(call.give_up)
            raise
        finally:
            self._calls.discard(call)
        return call.result()

    def _wait_while_running(self, wait: Callable[[float], bool]) -> bool:
        """Call `wait` until it returns True. Returns False once the loop has not run for BLOCKED_SECONDS."""
        # Counts waits and not time: while some other thread holds the GIL, this one does not run either.
        unanswered: list[None] = []
        while not wait(SIGNAL_SECONDS):
            if len(unanswered) * SIGNAL_SECONDS >= BLOCKED_SECONDS:
                return False
            unanswered.append(None)
            self.hand_over(unanswered.clear)
        return True

    def _blocked_error(self) -> TimedOut:
        error = TimedOut(
            "a callback blocks the client's background thread",
            hint="functions given to add_done_callback and on_waiting must return quickly",
            outcome=Outcome.UNKNOWN,
        )
        if (frame := sys._current_frames().get(self._thread.ident or 0)) is not None:
            error.add_note("The thread is at:\n" + "".join(traceback.format_stack(frame, limit=5)))
        return error

    def hand_over(self, step: Callable[[], None]) -> None:
        """Schedule `step` in the loop, unless that is closed."""
        try:
            self.loop.call_soon_threadsafe(step)
        except RuntimeError:
            if not self.loop.is_closed():
                raise  # by a signal handler

    def check_thread(self) -> None:
        """Raise unless this thread may wait for the loop: ForkedProcess and InvalidRequest, as `call` does."""
        check_process(self._process, "object")
        if threading.current_thread() is self._thread:
            raise InvalidRequest(
                "a callback that runs in the client's background thread cannot make blocking client calls",
                hint="do it in another thread, or use quorumlog.aio",
            )
        check_uninterrupted()

    def close(self) -> None:
        """Stop the loop and end its thread; calls that are under way raise Closed."""
        if self._process != PROCESS.generation:
            return
        self.hand_over(self._stop)
        self._wait_while_running(self._join)
        drain_relays()

    def _join(self, seconds: float) -> bool:
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def stop(self, then: Callable[[], None]) -> None:
        """Like `close`, without waiting. The thread calls `then` last."""
        self._on_ended = then
        self.hand_over(self._stop)

    def _stop(self) -> None:
        if not self._closed:  # a second stop would end what the first has begun
            self.loop.stop()


class _Call[T]:
    """One call into the loop, and its result."""

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self.ended = Latch()
        self._work = work
        self._task: asyncio.Task[T] | None = None

    def begin(self) -> None:
        """Start the work. Runs in the loop, like `give_up`."""
        self._task = asyncio.get_running_loop().create_task(self._work)
        self._task.add_done_callback(self._end)

    def _end(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            task.exception()  # or asyncio would log it if the caller no longer waits
        self.ended.open()

    def give_up(self) -> None:
        """Cancel the work, whether or not it has started. Does nothing if it is done."""
        if self._task is None:
            self._work.close()
        else:
            self._task.cancel()

    def result(self) -> T:
        """Return the result of the finished work.

        Raises:
            Closed: the portal was closed before the work finished.
        """
        if self._task is None or self._task.cancelled():
            self._work.close()
            raise client_closed(Outcome.NONE if self._task is None else Outcome.UNKNOWN)
        return self._task.result()
