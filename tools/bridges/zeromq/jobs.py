"""The mode of the bridge that hands out a queue's jobs."""

import asyncio
import secrets

from quorumlog import Job, aio
from quorumlog.errors import QuorumlogError
from quorumlog.tools.bridges.counts import BridgeCounts
from quorumlog.tools.bridges.zeromq.frames import Frames, from_record, split_request, status_of
from quorumlog.tools.bridges.zeromq.sockets import BridgeSocket

GET_SECONDS = 1.0
REQUESTS_MAX = 1000


class JobServer:
    """Answers GET, ACK, NACK and REJECT. A ROUTER does not see a worker die, so each job has a timeout."""

    def __init__(self, worker: aio.Worker, socket: BridgeSocket, ack_seconds: float, counts: BridgeCounts) -> None:
        self._counts = counts
        self._worker = worker
        self._socket = socket
        self._ack_seconds = ack_seconds
        self._running: dict[bytes, tuple[Job, asyncio.TimerHandle]] = {}

    async def run(self) -> None:
        """Serve until the socket stops. Raises QuorumlogError if the queue is deleted."""
        self._socket.open()
        free = asyncio.Semaphore(REQUESTS_MAX)
        try:
            async with asyncio.TaskGroup() as tasks:
                async for frames in self._socket.messages():
                    await free.acquire()
                    tasks.create_task(self._answer(*split_request(frames))).add_done_callback(lambda _: free.release())
                self._worker.stop()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            for job_id in list(self._running):
                self._take(job_id).release()

    async def _answer(self, envelope: Frames, request: Frames) -> None:
        match request:
            case [b"GET"]:
                await self._hand_out(envelope)
            case [b"ACK" | b"NACK" | b"REJECT" as verb, job_id]:
                await self._reply(verb.decode(), envelope, await self._settle(verb, job_id))
            case _:
                await self._reply("INVALID", envelope, b"ERROR send [GET], [ACK, id], [NACK, id] or [REJECT, id]")

    async def _reply(self, operation: str, envelope: Frames, *frames: bytes) -> bool:
        self._counts.requests[operation, status_of(frames[0])] += 1
        return await self._socket.send([*envelope, *frames])

    async def _hand_out(self, envelope: Frames) -> None:
        if (job := await self._worker.get(timeout=GET_SECONDS)) is None:
            await self._reply("GET", envelope, b"EMPTY")
            return
        job_id = secrets.token_hex(12).encode()  # an id from before a restart must match nothing
        self._running[job_id] = job, asyncio.get_running_loop().call_later(self._ack_seconds, self._expire, job_id)
        sent = await self._reply("GET", envelope, b"JOB", job_id, *from_record(job))
        self._counts.message("out", ok=sent)
        if not sent:
            self._take(job_id).release()

    async def _settle(self, verb: bytes, job_id: bytes) -> bytes:
        if job_id not in self._running:
            return b"ERROR no such job: it is already settled, --ack-timeout has passed, or the bridge has restarted"
        job = self._take(job_id)
        try:
            await (job.ack() if verb == b"ACK" else job.nack() if verb == b"NACK" else job.reject())
        except QuorumlogError as error:
            return f"UNKNOWN {error}".encode()
        return b"OK"

    def _expire(self, job_id: bytes) -> None:
        self._take(job_id).nack(delay=0, reason=f"no answer from the ZeroMQ worker within {self._ack_seconds:g} s")

    def _take(self, job_id: bytes) -> Job:
        job, timer = self._running.pop(job_id)
        timer.cancel()
        return job
