"""The parent's side of one child of `work --processes`."""

import asyncio
import os
import pickle
import re
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from traceback import FrameSummary, StackSummary
from typing import IO, cast, override

from quorumlog.aio.cluster import Deadline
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
from quorumlog.core.queues.job import Job
from quorumlog.core.queues.session import WorkSession
from quorumlog.core.queues.settle_future import SettleFuture
from quorumlog.core.replies import ReplyFuture, reply_header
from quorumlog.errors import InvalidRequest
from quorumlog.proto import client_pb2 as pb

POLL_SECONDS = 0.1
EXIT_POLL_SECONDS = 0.005
EXIT_SECONDS = 10.0
"""For a child's exit hooks, which flush its producers and telemetry."""
DUMP_SECONDS = 1.0

# Not multiprocessing: it imports the parent's main module again, and its children skip their exit hooks.
_PROGRAM = "import sys; sys.path[:] = sys.argv[1:]; from quorumlog.cli.working.child import main; main{}"
_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)


class ChildProcess(asyncio.Protocol):
    """Sends jobs to a child, and settles, renews and answers them on its behalf."""

    def __init__(self, process: subprocess.Popen[bytes], dump: IO[bytes]) -> None:
        self._process = process
        self._dump = dump
        self._received = bytearray()
        self._unsent: list[bytes] = []
        self._changed = asyncio.Event()
        self._disconnected = False
        self._has_signal = False
        """Whether `pass_signal` has sent one."""
        self._jobs: list[Job] = []
        """What the child works on, or has worked on last."""
        self._sessions: set[WorkSession] = set()
        self.ready = False
        self.error: InvalidRequest | None = None
        """Why the handler cannot be run at all."""

    @property
    def alive(self) -> bool:
        """False once it has begun to exit. The socket alone does not tell: a fork of the child may hold it open."""
        return not self._disconnected and self._process.poll() is None

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    @override
    def eof_received(self) -> bool:
        self.connection_lost(None)
        return True

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._disconnected = True
        self._changed.set()

    @override
    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        while len(received) >= LENGTH.size and len(received) >= (end := LENGTH.size + LENGTH.unpack_from(received)[0]):
            message = pickle.loads(received[LENGTH.size : end])
            del received[:end]
            if message is Notice.READY:
                self.ready = True
            elif message is Notice.WAITING:
                for session in self._sessions:
                    session.on_wait()
            elif isinstance(message, InvalidRequest):
                self.error = message
            elif self._jobs:
                self._call(message)
        if self.ready:
            self._changed.set()

    def _call(self, call: Settle | Renew | Reply) -> None:
        def answer() -> None:
            if not self._unsent:  # one commit answers many calls, and each write wakes the child
                asyncio.get_running_loop().call_soon(self._flush)
            delivered = isinstance(future, ReplyFuture) and future.result()
            self._unsent.append(frame(Result(call.call_id, future.error, delivered)))

        future: SettleFuture | ReplyFuture
        if isinstance(call, Reply):
            future = self._reply(call)
        else:
            job = self._jobs[call.position]
            self._sessions.add(job._session)
            if isinstance(call, Renew):
                job.progress = job.progress if call.progress is None else call.progress
                future = job._session.renew(job, call.lease_ms, call.progress)
            else:
                future = job._future or _settle(job, call)
        future.on_done(answer)

    def _reply(self, call: Reply) -> ReplyFuture:
        send_reply = self._jobs[0]._session.send_reply
        assert send_reply is not None
        request = pb.ReplyRequest.FromString(call.request)
        future = send_reply(call.node_id, request)
        header = reply_header(call.node_id, request.inbox_id, request.request_id)
        for job in self._jobs:  # it may be none of them: a thread may still answer an earlier job
            if header in job.headers:
                job._replying = job._replying or future
        return future

    def send(self, message: object) -> None:
        self._unsent.append(frame(message))
        self._flush()

    def pass_signal(self, number: int | None) -> None:
        """Let the handler's module hear of the signal that has stopped the worker, if any, and only once."""
        if number is not None and not self._has_signal:
            self._has_signal = True
            self.send(Signal(number))

    def _flush(self) -> None:
        if not self._disconnected and not self._transport.is_closing():
            self._transport.write(b"".join(self._unsent))
        self._unsent.clear()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Return when `condition` holds, or the child has ended."""
        while not condition() and self.alive:
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._changed.set)
        await self._changed.wait()
        timer.cancel()

    async def run(self, jobs: list[Job], time_limit: float | None, signal_number: Callable[[], int | None]) -> bool:
        """Return False if the child ends or the time is up before the jobs are done. Their sends may take longer.

        `signal_number` gives the signal that has stopped the worker, if any.
        """

        def are_settled() -> bool:
            return all(job._settled for job in jobs)

        self._jobs = jobs
        self.ready = False
        for job in jobs:
            job._tells_caller = True
        deadline = Deadline(time_limit)
        self.send([_delivery_of(job) for job in jobs])
        told = [Stop(position) for position in range(len(jobs))]
        while self.alive and not (self.ready or deadline.passed):
            for position, job in enumerate(jobs):
                reasons = Stop(position, job._cancelled, job.lost, job._session.is_shutting_down)
                if reasons != told[position]:
                    told[position] = reasons
                    self.send(reasons)
            if told[-1].shutdown:  # the module's handler may look at `stopping`
                self.pass_signal(signal_number())
            await self._wait_for_change()
        if self.ready:  # the next job must wait, because its crash would lose the sends of this one
            await self.wait_until(are_settled)
        return self.ready and are_settled()

    async def exit(self) -> None:
        """Let an idle or exiting child run its exit hooks."""
        self.send(Notice.EXIT)
        if not await self._exited(EXIT_SECONDS):
            await self.kill()

    async def interrupt(self) -> None:
        """Make the child dump its stack and die. That needs no GIL."""
        self._process.send_signal(signal.SIGVTALRM)
        await self._exited(DUMP_SECONDS)

    async def kill(self) -> None:
        """Kill the child and the processes that it has started."""
        with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for a group of zombies
            os.killpg(self._process.pid, signal.SIGKILL)
        await asyncio.sleep(EXIT_POLL_SECONDS)  # its last messages are read meanwhile
        await self._exited(EXIT_SECONDS)
        self._jobs = []

    async def _exited(self, seconds: float) -> bool:
        deadline = Deadline(seconds)
        while self._process.poll() is None and not deadline.passed:  # noqa: ASYNC110 - no portable event tells
            await asyncio.sleep(EXIT_POLL_SECONDS)
        return self._process.returncode is not None

    def cause_of_death(self) -> str:
        if (code := self._process.returncode or 0) >= 0:
            return f"exit code {code}"
        return f"killed by signal {-code} ({signal.strsignal(-code)})"

    def last_stack(self) -> StackSummary:
        """The child's stack when it crashed or was interrupted; empty after SIGKILL or an exit."""
        self._dump.seek(0)
        frames = _FRAME.findall(self._dump.read().decode(errors="replace"))
        return StackSummary.from_list([FrameSummary(file, int(line), name) for file, line, name in reversed(frames)])


def _delivery_of(job: Job) -> Delivery:
    return Delivery(
        queue=job.queue,
        topic=job._session.topic,
        partition=job.partition,
        record=job._record.SerializeToString(),
        attempt=job.attempt,
        redelivered=job.redelivered,
        token=job.token,
        remembers=job._session.remembers,
        may_pause=job._session.may_pause,
        progress=job.progress,
    )


def _settle(job: Job, call: Settle) -> SettleFuture:
    if call.settlement is None:
        return job.ack(call.result)
    settlement = pb.Settlement.FromString(call.settlement)
    return job.reject(settlement.reason) if settlement.action == pb.Settlement.REJECT else job._settle(settlement)


@asynccontextmanager
async def spawned(setup: Setup) -> AsyncIterator[ChildProcess]:
    """Start a child in a session of its own. It is killed if it outlasts the block. Raises OSError."""
    with ExitStack() as ours:
        dump = ours.enter_context(tempfile.TemporaryFile())
        connection, process = _spawn(ours, dump)
        child = ChildProcess(process, dump)
        try:
            transport, _ = await asyncio.get_running_loop().create_connection(lambda: child, sock=connection)
            ours.callback(transport.abort)
            child.send(setup)
            yield child
        finally:
            if process.poll() is None:
                await child.kill()


def _spawn(ours: ExitStack, dump: IO[bytes]) -> tuple[socket.socket, subprocess.Popen[bytes]]:
    with ExitStack() as theirs:
        connection, other_end = socket.socketpair()
        ours.enter_context(connection)
        theirs.enter_context(other_end)
        lifeline, held = os.pipe()
        ours.callback(os.close, held)
        theirs.callback(os.close, lifeline)
        passed = (other_end.fileno(), lifeline, dump.fileno())
        command = [sys.executable, "-c", _PROGRAM.format(passed), *sys.path]
        return connection, subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=passed, start_new_session=True)
