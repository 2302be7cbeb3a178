"""A child of `work --processes`. It runs jobs as `Worker.run` does, but its parent talks to the cluster."""

import asyncio
import faulthandler
import fcntl
import inspect
import os
import pickle
import pkgutil
import signal
import socket
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from itertools import count
from queue import SimpleQueue
from typing import Any, override

from quorumlog.aio.credentials import COMMAND_LINE
from quorumlog.aio.queueing.job_tasks import JobTasks
from quorumlog.aio.telemetry.switch import make_job_tracer
from quorumlog.cli.errors import CommandFailed, UsageError, describe
from quorumlog.cli.working.messages import (
    LENGTH,
    Delivery,
    Notice,
    Renew,
    Reply,
    Result,
    Settle,
    Setup,
    Signal,
    Stop,
    frame,
)
from quorumlog.cli.working.options import LoadedHandler
from quorumlog.core.queues.batch import JobBatch
from quorumlog.core.queues.batch_handling import BatchHandling
from quorumlog.core.queues.handling import Handling, Settler
from quorumlog.core.queues.job import Job
from quorumlog.core.queues.session import WorkSession
from quorumlog.core.queues.settle_future import SettleFuture
from quorumlog.core.queues.work import Work
from quorumlog.core.replies import ReplyFuture
from quorumlog.errors import ForkedProcess, InvalidRequest, LeaseLost, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.sync.job_threads import JobThreads
from quorumlog.util.process import PROCESS, check_process
from quorumlog.util.signals import call_own_handler, handling_first

RELEASE_SECONDS = 5.0
_SIGNALS = handling_first(lambda _: None)
"""Keeps this process alive, because systemd signals every process of a service. SIG_IGN would pass on to the programs
that a handler starts.
"""


def main(socket_fd: int, lifeline_fd: int, dump_fd: int) -> None:
    """Run jobs until the parent says to exit."""
    for descriptor in (socket_fd, lifeline_fd, dump_fd):
        os.set_inheritable(descriptor, False)
    _die_with_parent(lifeline_fd)
    _SIGNALS.register()
    faulthandler.enable(dump_fd, all_threads=False)
    faulthandler.register(signal.SIGVTALRM, dump_fd, all_threads=False, chain=True)
    parent = _Parent(socket.socket(fileno=socket_fd))
    try:
        _work(parent, parent.receive())
    except (UsageError, CommandFailed) as error:
        sys.exit(describe(error).rstrip())
    finally:
        parent.close()


def _die_with_parent(lifeline_fd: int) -> None:
    """Kill this process group when the parent's end of the pipe closes."""

    def watch() -> None:
        os.read(lifeline_fd, 1)
        os.killpg(0, signal.SIGKILL)

    if sys.platform == "linux":  # the kernel does it, even if a handler keeps the GIL
        fcntl.fcntl(lifeline_fd, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(lifeline_fd, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lifeline_fd, fcntl.F_SETFL, os.O_ASYNC)
    threading.Thread(target=watch, name="quorumlog-lifeline", daemon=True).start()


def _work(parent: _Parent, setup: Setup) -> None:
    sys.argv[:] = setup.argv
    COMMAND_LINE.set(setup.login)
    if setup.spec.setup is not None:
        pkgutil.resolve_name(setup.spec.setup)()
    handler = setup.spec.load()
    _SIGNALS.register()  # again, before any handler that the module has installed
    handling = Handling(handler.function, 1, None, handler.reply_codec)
    is_async = inspect.iscoroutinefunction(handler.function)
    try:
        if setup.takes_batches:
            _run(_Jobs(parent, handler, setup.client_id, JobBatch), BatchHandling(handling), is_async=is_async)
        else:
            _run(_Jobs[Job](parent, handler, setup.client_id, lambda jobs: jobs[0]), handling, is_async=is_async)
    except InvalidRequest as error:  # no other child could run this handler either
        parent.send(error)


def _run[W: Work](jobs: _Jobs[W], handling: Settler[W], *, is_async: bool) -> None:
    if is_async:
        asyncio.run(JobTasks(jobs, lambda: None, handling).run())
    else:
        JobThreads(jobs, lambda: None, handling).run()


class _Parent:
    """The connection to the parent. Any thread may send."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._reader = connection.makefile("rb")
        self._lock = threading.RLock()
        self._process = PROCESS.generation
        self._call_ids = count()
        self.calls: dict[int, SettleFuture | ReplyFuture] = {}

    def send(self, message: object) -> None:
        check_process(self._process, "job")
        with self._lock:
            self._socket.sendall(frame(message))

    def receive(self) -> Any:
        if not (header := self._reader.read(LENGTH.size)):
            return Notice.EXIT
        return pickle.loads(self._reader.read(*LENGTH.unpack(header)))

    def new_call(self, future: SettleFuture | ReplyFuture) -> int:
        future.loop = self  # no event loop finishes it, so any may block on it
        self.calls[call_id := next(self._call_ids)] = future
        return call_id

    def close(self) -> None:
        if self._process == PROCESS.generation:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_WR)


class _Session(WorkSession):
    """Passes the calls of a partition's jobs on to the parent."""

    def __init__(self, parent: _Parent, first: Delivery, handler: LoadedHandler) -> None:
        super().__init__(pb.QueuePartition(queue=first.queue, partition=first.partition), 0, 1, lambda: None)
        self._parent = parent
        self.topic, self.send_reply = first.topic, self._reply
        self.remembers = first.remembers
        self.call_later = _call_later
        self.decode_value = None if handler.value_codec is None else handler.value_codec.decode
        self.decode_key = None if handler.key_codec is None else handler.key_codec.decode

    @override
    def submit(self, job: Job, settlement: pb.Settlement | None) -> SettleFuture:
        def send() -> None:
            data = None if settlement is None else settlement.SerializeToString()
            self._parent.send(Settle(self._parent.new_call(future), _position_of(job), data, job._result))

        future = self._future_of(job)
        job._future = future
        self.finishing.discard(job)
        if (saving := job._flush_progress()) is None:
            send()
        else:
            saving.on_done(send)
        return future

    @override
    def on_wait(self) -> None:
        if not self.waited:
            self.waited = True
            with suppress(OSError, ForkedProcess):  # a finished future can still be read
                self._parent.send(Notice.WAITING)

    @override
    def renew(self, job: Job, lease_ms: int, progress: bytes | None = None) -> SettleFuture:
        future = self._future_of(job)
        self._parent.send(Renew(self._parent.new_call(future), _position_of(job), lease_ms, progress))
        return future

    def _reply(self, node_id: int, request: pb.ReplyRequest) -> ReplyFuture:
        self._parent.send(Reply(self._parent.new_call(future := ReplyFuture()), node_id, request.SerializeToString()))
        return future

    def _future_of(self, job: Job) -> SettleFuture:
        def note_loss() -> None:
            job.lost |= isinstance(future.error, LeaseLost)

        future = SettleFuture()
        future._session = self
        future.loop = self._parent  # see `new_call`
        future.on_done(note_loss)
        return future


def _call_later(seconds: float, callback: Callable[[], None]) -> None:
    timer = threading.Timer(seconds, callback)
    timer.daemon = True
    timer.start()


def _position_of(job: Job) -> int:
    assert isinstance(job, _ChildJob)
    return job._position


class _ChildJob(Job):
    __slots__ = ("_position",)
    _position: int
    """Its place in the list that the parent has sent."""

    @override
    def _reject(self, reason: str) -> SettleFuture:
        self._tells_caller = False  # the parent does: this process may be gone when the rejection is committed
        return super()._reject(reason)

    @override
    def _interrupt(self, error: BaseException) -> None:
        """Unless the job was asked to stop, leave it to the parent, which treats an exit like a crash."""
        if self._was_told or self._session.is_shutting_down or _SIGNALS.signalled:
            with suppress(QuorumlogError):  # wait, or the exit could overtake a release that follows its progress
                self.release().result(RELEASE_SECONDS)


class _Jobs[W: Work]:
    """The jobs or batches that the parent sends. A thread receives them, and the results of their calls."""

    def __init__(self, parent: _Parent, handler: LoadedHandler, client_id: str, wrap: Callable[[list[Job]], W]) -> None:
        self._wrap = wrap
        self._parent = parent
        self._handler = handler
        self._tracer = make_job_tracer(client_id)
        self._sessions: dict[tuple[str, int], _Session] = {}

    def __iter__(self) -> Iterator[W]:
        jobs: SimpleQueue[W | None] = SimpleQueue()
        self._start(jobs.put)
        while (job := jobs.get()) is not None:
            yield job
            self._parent.send(Notice.READY)

    async def __aiter__(self) -> AsyncIterator[W]:
        jobs: asyncio.Queue[W | None] = asyncio.Queue(2)  # a job, and the end
        loop = asyncio.get_running_loop()
        self._start(lambda job: loop.call_soon_threadsafe(jobs.put_nowait, job))
        while (job := await jobs.get()) is not None:
            yield job
            self._parent.send(Notice.READY)

    def _start(self, put: Callable[[W | None], object]) -> None:
        threading.Thread(target=self._receive, args=(put,), name="quorumlog-parent", daemon=True).start()
        self._parent.send(Notice.READY)

    def _receive(self, put: Callable[[W | None], object]) -> None:
        jobs: list[Job] = []
        while (message := self._parent.receive()) is not Notice.EXIT:
            if isinstance(message, list):
                jobs = [self._job_of(given, position) for position, given in enumerate(message)]
                put(self._wrap(jobs))
            elif isinstance(message, Result):
                if isinstance(future := self._parent.calls.pop(message.call_id), ReplyFuture):
                    future._complete(message.delivered)
                else:
                    future.finish(message.error)
                    future.call_back()
            elif isinstance(message, Stop):
                _stop(jobs[message.position], message)
            elif isinstance(message, Signal) and not _SIGNALS.signalled:
                call_own_handler(message.number)
        with suppress(RuntimeError):  # a handler's exit has closed the event loop
            put(None)

    def _job_of(self, given: Delivery, position: int) -> Job:
        if (session := self._sessions.get(key := (given.queue, given.partition))) is None:
            session = self._sessions[key] = _Session(self._parent, given, self._handler)
            session.tracer = self._tracer
        session.may_pause = given.may_pause
        job = _ChildJob(session, pb.Record.FromString(given.record), given.attempt, given.redelivered, given.token)
        job._position = position
        job.progress = given.progress
        return job


def _stop(job: Job, reasons: Stop) -> None:
    job.lost = reasons.lost
    job._session.is_shutting_down |= reasons.shutdown
    if reasons.cancelled:
        job._cancel()
