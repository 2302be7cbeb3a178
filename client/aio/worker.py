"""The asyncio worker of a queue."""

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import TracebackType
from typing import Any, Self, overload
from weakref import WeakKeyDictionary

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.background import Background
from quorumlog.aio.cluster import METADATA_SECONDS, Cluster, Deadline
from quorumlog.aio.queueing.batcher import Batcher
from quorumlog.aio.queueing.blocked_loop import BlockedLoopWatch
from quorumlog.aio.queueing.job_tasks import JobTasks
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.aio.queueing.work_stream import WorkStream
from quorumlog.aio.replies import Replier
from quorumlog.aio.telemetry.switch import make_job_tracer
from quorumlog.codecs import CodecLike, codec_for
from quorumlog.core.arguments import require_positive, require_queue_name
from quorumlog.core.handlers import is_failure, log_failed_run
from quorumlog.core.queues.batch_handling import BatchHandling
from quorumlog.core.queues.growth import REVIEW_SECONDS, GrowingPrefetch
from quorumlog.core.queues.handling import Handling, batching_of
from quorumlog.core.queues.job import Job, Start, lease_length_ms
from quorumlog.core.queues.own_pauses import OwnPauses
from quorumlog.core.queues.pace import LoopPace, Pace
from quorumlog.core.queues.prefetched import KEEP_SECONDS, Prefetched
from quorumlog.core.queues.session import PREFETCH_MAX
from quorumlog.core.refusals import needing
from quorumlog.core.sends import SENDS_POLL_SECONDS, SENDS_SHARE_OF_CLOSE
from quorumlog.errors import Closed, InvalidRequest, Outcome, QuorumlogError, TimedOut, leaving, unexpected
from quorumlog.util.clock import monotonic, monotonic_function
from quorumlog.util.durations import Duration, Timeout, limit
from quorumlog.util.process import PROCESS, check_process
from quorumlog.util.signals import is_exiting, stopping_on_signal
from quorumlog.util.threads import in_blocking_clients_loop

CONNECT_SECONDS_MIN = 0.5
"""Lets a lazy client connect even if it only calls `get(timeout=0)`."""
NEW_PARTITIONS_SECONDS = 10.0
LAST_ACKS_SECONDS = 10.0
LAST_RECONNECT_SECONDS = 1.0
"""How long `close` lets a broken stream reconnect just to release jobs, which would otherwise lose an attempt."""

_PAUSES = WeakKeyDictionary[Cluster, OwnPauses]()
"""The workers of one client share their pauses, and so need no round trip to hear of them."""


class Worker[V = Any, K = Any]:
    """Takes jobs from a queue; made by `Client.worker`, used as a context manager.

    Several tasks may iterate over one worker. Leases are renewed while the event loop runs, so do not block it.
    """

    def __init__(
        self,
        cluster: Cluster,
        queue: str,
        prefetch: int | None,
        value_codec: CodecLike[V] | None = None,
        key_codec: CodecLike[K] | None = None,
        lease: Duration | None = None,
    ) -> None:
        self._cluster = cluster
        self._name = require_queue_name(queue)
        self._prefetch = 1 if prefetch is None else require_positive("prefetch", prefetch, PREFETCH_MAX)
        self._may_grow = prefetch is None
        self._fills = False
        """Whether it runs batches."""
        self._growth: GrowingPrefetch | None = None
        """Set by `run`, or once a loop has shown that its jobs are short; never if a prefetch was given."""
        self._growth_timer: asyncio.TimerHandle | None = None
        self._lease_ms = 0 if lease is None else lease_length_ms(lease)
        self._value_codec = value_codec
        self._decode_value = None if value_codec is None else codec_for(value_codec, "value_codec").decode
        self._decode_key = None if key_codec is None else codec_for(key_codec, "key_codec").decode
        self._process = PROCESS.generation
        self._tracer = make_job_tracer(cluster.client_id)
        self._jobs = Prefetched(monotonic_function(), _PAUSES.setdefault(cluster, OwnPauses(monotonic_function())))
        self._waiters = 0
        self._review_timer: asyncio.TimerHandle | None = None
        self._changed = asyncio.Event()
        self._queues: tuple[RemoteQueue, ...] = ()
        self._streams: dict[WorkStream, Background[None]] = {}
        self._watching: Background[None] | None = None
        self._error: QuorumlogError | None = None
        self._stopped = self._closed = False
        self._suspended = False
        """Whether it takes no jobs, because `run` has failed and nothing has asked for one since."""
        self._logged: BaseException | None = None
        self._before_cluster = not cluster.cache.nodes

    async def open(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Look the queue up and begin to prefetch. Entering the context or asking for a job does this too.

        Raises:
            UnknownQueue: there is no such queue.
        """
        if self._watching is None and not self._stopped:
            with needing("read"):
                self._start(await RemoteQueue.find(self._cluster, self._name, Deadline(limit("timeout", timeout))))

    def _start(self, *queues: RemoteQueue) -> None:
        """Begin to prefetch. Several queues take turns, as the partitions of one do."""
        if self._watching is None and not self._stopped:
            self._queues = queues
            self._replier = Replier(self._cluster)
            for queue in queues:
                self._add_streams(queue, queue.partitions)
            self._watching = Background(self._watch_partitions)
            if not in_blocking_clients_loop():  # no handler runs on that
                BlockedLoopWatch(self._cluster.pool, self._streams, self._jobs).start(until=self._watching)

    def _add_streams(self, queue: RemoteQueue, partitions: int) -> None:
        known = sum(stream.session.source.queue == queue.queue.name for stream in self._streams)
        for partition in range(known, partitions):
            stream = WorkStream(queue, partition, self._prefetch, self._on_jobs)
            stream.session.decode_value, stream.session.decode_key = self._decode_value, self._decode_key
            stream.session.topic, stream.session.tracer = queue.queue.topic, self._tracer
            stream.session.lease_ms = self._lease_ms
            stream.session.fills = self._fills
            stream.session.send_reply = self._replier.submit
            stream.session.on_recalled = self._jobs.release_recalled
            stream.session.on_pause = self._jobs.own_pauses.add
            stream.session.call_later = partial(_call_later, asyncio.get_running_loop())
            stream.session.cooperative, stream.session.stopped = True, self._stopped
            if self._growth is not None:
                self._growth.add(stream.session)
            # Hidden, because a node takes the jobs of a stream that ends for those of a crashed worker.
            self._streams[stream] = Background(partial(self._run, stream), hidden=True)

    async def _watch_partitions(self) -> None:
        while True:
            await asyncio.sleep(NEW_PARTITIONS_SECONDS)
            for queue in self._queues:
                with suppress(QuorumlogError):  # the streams report persistent errors
                    topic = await self._cluster.topic(queue.queue.topic, NEW_PARTITIONS_SECONDS)
                    self._add_streams(queue, len(topic.leaders))

    async def _run(self, stream: WorkStream) -> None:
        try:
            await stream.run()
        except Exception as error:  # noqa: BLE001 - raised to whoever asks for the next job
            self._error = error if isinstance(error, QuorumlogError) else unexpected("a worker's stream", error)
            stream.session.fail(self._error)
            self._changed.set()

    def _on_jobs(self, jobs: list[Job]) -> None:
        if self._growth is None and (pace := self._jobs.loop_pace) is not None and pace.ahead():
            self._begin_growth(pace)
        if jobs and self._growth is not None:
            self._growth.on_jobs(jobs, awaited=bool(self._waiters))
            self._review_growth_later()
        elif jobs:
            self._jobs.add(jobs, awaited=bool(self._waiters))
        if self._stopped or self._suspended:
            self._jobs.give_back_all()
        elif self._jobs or self._jobs.is_resting:
            self._review(give_back=bool(jobs and jobs[0]._session.wanted))

    def _review(self, *, give_back: bool) -> None:
        if give_back:
            self._jobs.give_back_overdue(awaited=bool(self._waiters))
        self._changed.set()
        self._review_later()

    def _review_later(self) -> None:
        if self._review_timer is None and self._jobs.needs_review:
            self._review_timer = asyncio.get_running_loop().call_later(KEEP_SECONDS / 2, self._on_review_due)

    def _on_review_due(self) -> None:
        self._review_timer = None
        self._review(give_back=any(one.session.wanted or one.session.wanted_if_stuck for one in self._streams))

    def _begin_growth(self, pace: Pace) -> None:
        self._growth = GrowingPrefetch(self._jobs, pace, monotonic_function())
        for stream in self._streams:
            self._growth.add(stream.session)
        self._review_growth_later()

    def _review_growth_later(self) -> None:
        if self._growth_timer is None:
            self._growth_timer = asyncio.get_running_loop().call_later(REVIEW_SECONDS, self._on_growth_review_due)

    def _on_growth_review_due(self) -> None:
        assert self._growth is not None
        self._growth_timer = None
        if not self._closed:
            self._growth.review()
            if self._jobs:
                self._changed.set()
            if self._growth.needs_review:
                self._review_growth_later()

    def _take(self) -> Job | None:
        """The next prefetched job. Safe to call from any thread."""
        check_process(self._process, "worker")
        if self._stopped:
            return None
        if self._error is not None:
            raise self._error.with_traceback(None)
        return self._jobs.take()

    async def _open_when_reachable(self, deadline: Deadline) -> bool:
        """Open, but first wait for the cluster of a lazy client. False if that has not answered by `deadline`."""
        if self._suspended:
            self._suspended = False
            self._set_prefetch(self._prefetch)
        while self._before_cluster:  # nodes may answer long before the cluster is initialized
            try:
                await self.open(timeout=max(CONNECT_SECONDS_MIN, deadline.remaining(METADATA_SECONDS)))
                self._before_cluster = False
            except QuorumlogError as error:
                if error.ends_wait or not error.retriable:
                    raise
                if deadline.passed:
                    return False
                self._cluster.waiting(error, deadline.began)
                if not self._cluster.out_of_reach:  # failed connections are logged already
                    self._cluster.mention(error, deadline.began)
        await self.open()
        return True

    async def _wait(self, deadline: Deadline) -> bool:
        """Wait until `_take` is worth calling. False if the worker is stopped or the time is up."""
        if not await self._open_when_reachable(deadline):
            return False
        self._cluster.pool.check_loop()
        self._waiters += 1
        try:
            async with asyncio.timeout(deadline.left()):
                while not (self._error or self._stopped or self._jobs.ready()):
                    self._changed.clear()
                    self._review_later()
                    await self._changed.wait()
        except TimeoutError:
            self._cluster.trouble.read_nothing(monotonic())
            return False
        finally:
            self._waiters -= 1
        return not self._stopped

    @overload  # None only after `stop`, so a type checker need not ask for a check
    async def get(self, *, timeout: None = None) -> Job[V, K] | Any: ...

    @overload
    async def get(self, *, timeout: Timeout) -> Job[V, K] | None: ...

    async def get(self, *, timeout: Timeout = None) -> Job[V, K] | None:
        """Return the next job; None if there is none within `timeout`, or the worker is stopped.

        Raises:
            UnknownQueue: the queue does not exist, or was deleted.
        """
        deadline = Deadline(limit("timeout", timeout))
        while (job := self._take()) is None and await self._wait(deadline):
            pass
        return job

    @overload
    async def run(
        self,
        handler: Callable[[Job[V, K]], object],
        *,
        concurrency: int = 1,
        time_limit: Timeout = None,
        reply_codec: CodecLike[Any] | None = None,
        stop_on_signal: bool = True,
    ) -> None: ...

    @overload
    async def run(
        self,
        handler: Callable[[list[Job[V, K]]], object],
        *,
        batch_size: int,
        batch_wait: Duration | None = None,
        concurrency: int = 1,
        time_limit: Timeout = None,
        reply_codec: CodecLike[Any] | None = None,
        stop_on_signal: bool = True,
    ) -> None: ...

    async def run(
        self,
        handler: Callable[[Any], object],
        *,
        batch_size: int | None = None,
        batch_wait: Duration | None = None,
        concurrency: int = 1,
        time_limit: Timeout = None,
        reply_codec: CodecLike[Any] | None = None,
        stop_on_signal: bool = True,
    ) -> None:
        """Call `handler` with each job until `stop()` or a signal, then wait for the running jobs.

        A job is acked once its handler has returned and what it sent is stored. An exception, or a failed send that was
        not retrieved, is logged and nacks it. A request is answered with the result or the error, and is not retried.
        A queue with `remember` stores the result. A job that has read a reason in `stopping` is released instead.
        A handler may also settle its job itself. Each runs in a copy of the caller's context variables.
        The task of a cancelled job is cancelled, unless it reads `stopping` within half a second.
        Cancelling `run` cancels the handlers and releases their jobs. If `run` itself fails, that is logged too, and
        the unstarted jobs go back to the queue.

        Args:
            handler: a function of one job. With asyncio it runs on the event loop, and may be an `async` function.
            batch_size: call `handler` with a list of up to this many jobs. It may settle single ones, or return a list
                with a result or an exception for each. If it fails, its unsettled jobs do, and each is retried alone.
            batch_wait: how long the first job of a batch waits for more. The default is 0.1 s.
            concurrency: how many jobs or batches run at once. A lower `prefetch` is raised to fit them.
            time_limit: a job or batch that takes longer fails. A task is cancelled, but a thread runs on.
            reply_codec: encodes the results of requests and of jobs with an id. The default is `value_codec`.
            stop_on_signal: in the main thread, the first SIGINT or SIGTERM calls `stop()`.

        Raises:
            InvalidRequest: `handler` is not a function, or calling it does not run it, as with a generator.
            UnknownQueue: the queue does not exist, or was deleted.
        """
        with self._reporting_failure():
            batching = batching_of(batch_size, batch_wait)
            handling = Handling(handler, concurrency, time_limit, reply_codec or self._value_codec, batching)
            await self._open_for(handling)
            with stopping_on_signal(self.stop, enabled=stop_on_signal):
                await self._run_tasks(handling, self._report_failure)
                if is_exiting():  # a consumer's `run` raises SystemExit as soon as this has returned
                    await self._wait_for_acks(Deadline(LAST_ACKS_SECONDS))

    async def _run_tasks(
        self,
        handling: Handling,
        on_failure: Callable[[Exception], None] = lambda _: None,
        admit: Callable[[Job], bool] | None = None,
    ) -> None:
        """Run jobs or batches until the worker is stopped. See `JobTasks` and `Batcher` for the arguments."""
        if handling.batching is None:
            await JobTasks(self, self.stop, handling, on_failure).run()
        else:
            with Batcher(self, handling, admit) as batches:
                await JobTasks(batches, self.stop, BatchHandling(handling), on_failure).run()

    @contextmanager
    def _reporting_failure(self) -> Iterator[None]:
        """Surrounds the blocking and the asyncio `run`."""
        try:
            yield
        except BaseException as error:
            if is_failure(error):
                self._report_failure(error)
            raise
        finally:
            self._logged = None

    def _report_failure(self, error: BaseException) -> None:
        """Safe in any thread."""
        if error is not self._logged and not self._closed:
            self._logged, self._suspended = error, True
            if self._process == PROCESS.generation:
                self._give_back_soon()
            log_failed_run(f"a worker of queue {self._name}", "its unstarted jobs go back to the queue", error)

    async def _open_for(self, handling: Handling) -> None:
        """Prepare for the threads, tasks or processes that are about to run jobs."""
        if handling.batching is not None:
            self._fills = True
            for stream in self._streams:
                stream.session.fills = True
        if handling.pace.concurrency > self._prefetch:
            self._set_prefetch(handling.pace.concurrency)
        if self._growth is not None:
            others = [pace for pace in self._growth.paces if pace is not self._jobs.loop_pace]
            self._growth.paces = [*others, handling.pace]
        elif self._may_grow:
            self._begin_growth(handling.pace)
        self._jobs.loop_pace = None
        await self._open_when_reachable(Deadline(None))

    def _set_prefetch(self, prefetch: int) -> None:
        self._prefetch = prefetch
        for stream in self._streams:
            stream.session.set_prefetch(prefetch)

    def _begin_loop(self) -> None:
        """Time the body of a loop, unless that is a part of `run`. Safe in any thread."""
        if self._may_grow and self._growth is None and self._jobs.loop_pace is None:
            pace = LoopPace(monotonic_function())
            self._jobs.loop_pace = pace
            if self._running():
                pace.is_serial = False

    def __aiter__(self) -> Self:
        self._begin_loop()
        return self

    async def __anext__(self) -> Job[V, K]:
        if (job := self._take() or await self.get()) is None:
            raise StopAsyncIteration
        return job

    def stop(self) -> None:
        """End the iteration, and give unstarted jobs back. Safe in any thread or signal handler.

        Running jobs go on, and their `stopping` says "shutdown".
        """
        self._take_no_more()
        for stream in list(self._streams):
            stream.session.is_shutting_down = True

    def _take_no_more(self) -> None:
        """Like `stop`, but the running jobs are meant to finish."""
        self._stopped = True
        for stream in list(self._streams):
            stream.session.stopped = True
        self._give_back_soon()

    def _give_back_soon(self) -> None:
        if self._watching is not None and not (loop := self._watching.get_loop()).is_closed():
            loop.call_soon_threadsafe(self._give_back)

    def _give_back(self) -> None:
        if not (self._stopped or self._suspended):
            return
        for stream in self._streams:
            stream.session.withdraw_credit()
        self._jobs.give_back_all()
        self._changed.set()

    def _heard_at(self) -> float | None:
        """The time since which every partition's leader has answered; None if one is disconnected. Thread-safe."""
        leaders = [stream.leader for stream in list(self._streams)]
        times = [leader.work_heard_at for leader in leaders if leader is not None]
        return min(times, default=None) if len(times) == len(leaders) else None

    def _running(self) -> list[Job]:
        held = (job for stream in list(self._streams) for job in stream.session.held.copy().values())
        return [job for job in held if job._start is Start.STARTED and job._future is None]

    def _interrupt(self, error: BaseException | None) -> None:
        """The worker is about to be closed while `error` propagates. Safe to call from any thread."""
        if error is not None and not self._stopped and self._process == PROCESS.generation:
            self._stopped = True
            for job in self._running():
                with suppress(InvalidRequest):  # another thread has just settled it
                    job._interrupt(error)
            self.stop()

    @property
    def closed(self) -> bool:
        """Whether it was closed."""
        return self._closed

    async def close(self, *, timeout: Timeout = 10.0) -> None:
        """Wait for the sends of finished jobs and until all settlements are committed. Release the other jobs.

        Raises:
            TimedOut: some were not committed in time, so those jobs may be delivered again.
        """
        seconds = limit("timeout", timeout)
        self._interrupt(sys.exception())
        self.stop()
        if self._watching is None or self._closed:
            self._closed = True
            return
        self._watching.cancel()
        self._jobs.give_back_all()
        deadline = Deadline(seconds)
        try:
            await self._wait_for_sends(Deadline(None if seconds is None else seconds * SENDS_SHARE_OF_CLOSE))
            for stream, task in self._streams.items():
                stream.session.drain()
                if stream.connected or stream.session.pending_results:
                    continue
                if stream.session.held or stream.session.pending:
                    asyncio.get_running_loop().call_later(LAST_RECONNECT_SECONDS, task.cancel)
                else:
                    task.cancel()
            await asyncio.wait(self._streams.values(), timeout=deadline.left())
            await self._replier.flush(deadline.left())  # a committed rejection may have added a reply
        finally:
            self._closed = True
            waiting = sum(len(stream.session.finishing) for stream in self._streams)
            pending = sum(stream.session.pending_results for stream in self._streams)
            closed = Closed("the worker is closed, so the job may run again", hint="settle jobs before closing it")
            for stream, task in self._streams.items():
                task.cancel()
                stream.session.fail(closed)
        await asyncio.wait([self._watching, *self._streams.values()])
        if waiting:
            raise TimedOut(
                f"{waiting} jobs of queue {self._name!r} were not acked: their sends or progress were not stored "
                f"in {seconds} s",
                hint="they will be delivered again; flush the producer first, or see quorumlog doctor",
                outcome=Outcome.UNKNOWN,
            )
        if pending:
            raise TimedOut(
                f"{pending} acks or nacks for queue {self._name!r} were not committed within {seconds} s",
                hint="those jobs may be delivered again; see quorumlog doctor",
                outcome=Outcome.UNKNOWN,
            )

    async def _wait_for_sends(self, deadline: Deadline) -> None:
        def is_waiting() -> bool:
            saves = [job._flush_progress() for job in self._running()]
            return any(saves) or any(stream.session.finishing for stream in self._streams)

        while is_waiting() and not deadline.passed:  # noqa: ASYNC110
            await asyncio.sleep(SENDS_POLL_SECONDS)  # they end in the threads of any clients

    async def _wait_for_acks(self, deadline: Deadline) -> None:
        await self._wait_for_sends(deadline)
        for stream in self._streams:
            stream.session.on_wait()
        while any(stream.session.pending for stream in self._streams) and not deadline.passed:  # noqa: ASYNC110
            await asyncio.sleep(SENDS_POLL_SECONDS)

    async def __aenter__(self) -> Self:
        await self._open_when_reachable(Deadline(None))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, Exception):  # a message that crashes its workers must run out of attempts
            self.stop()
            for job in self._running():
                if job._was_told:
                    job.release()
                else:
                    job.nack(reason=f"{type(error).__name__}: {error}")
        else:
            self._interrupt(error)
        with leaving("worker", error):
            await self.close()


def _call_later(loop: asyncio.AbstractEventLoop, seconds: float, callback: Callable[[], None]) -> None:
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(loop.call_later, seconds, callback)
