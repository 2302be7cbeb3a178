"""Sends a producer's batches to the leaders: streams, timers and leader lookups."""

import asyncio
import contextlib
import math
from collections.abc import Callable

from quorumlog.aio.background import Background
from quorumlog.aio.cluster import ATTEMPT_SECONDS, STALLED_SECONDS, Cluster
from quorumlog.aio.producing.produce_stream import ProduceStream, Request
from quorumlog.aio.rpc.channels import Connection
from quorumlog.core.producer.core import ProducerCore
from quorumlog.core.producer.partition_sender import Attempt, PartitionSender
from quorumlog.core.refusals import refusal_of
from quorumlog.errors import LimitExceeded, Outcome, QuorumlogError, Retriable, TimedOut, from_wire, unexpected
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import kind_of
from quorumlog.util.backoff import until_elected
from quorumlog.util.clock import asleep, monotonic
from quorumlog.util.threads import running_loop
from quorumlog.waiting import SLOW_SECONDS

# How long a leader may take for one attempt before it counts as lost.
REQUEST_SECONDS = 10.0
# System suspends are added up until they reach this length, because only hours of them matter.
SLEEP_SECONDS = 60.0
# A program may block its event loop. After STARVED_SECONDS a send yields to the loop. After HELD_UP_SECONDS the
# records' deadlines are extended.
STARVED_SECONDS = 0.05
HELD_UP_SECONDS = 1.0
# A pass visits every partition that has records. With many of them, a pause keeps the passes from taking all the CPU.
PAUSE_PARTITIONS_MIN = 64
PAUSE_FACTOR = 8
PAUSE_SECONDS_MAX = 0.2


class Dispatcher:
    """Does a producer's IO on the event loop.

    Args:
        cluster: provides connections and metadata.
        core: decides what to send.
    """

    def __init__(self, cluster: Cluster, core: ProducerCore, loop: asyncio.AbstractEventLoop) -> None:
        self._cluster = cluster
        self._core = core
        self._loop = core.loop = loop
        self._sharing: set[str] = set()
        """Nodes that refused a second connection, so the client's first one is used."""
        self._streams: dict[str, ProduceStream] = {}
        self.woken_at = math.inf
        """When the pending send pass was requested; infinite if none is pending."""
        self._paused_until = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._asleep = asleep()
        self._leaderless: set[str] = set()
        self._refresher: Background[None] | None = None
        self._checker: asyncio.Task[None] | None = None
        self._room = asyncio.Event()
        self._stopped = False
        self.may_send: Callable[[PartitionSender], bool] | None = None
        """Whether a partition has been added to the open transaction."""
        self.on_pass: Callable[[], None] | None = None
        self.progress = 0
        """How many times something has happened that may let a refused record into the buffer."""

    def wake(self) -> None:
        """Schedule a send pass. Thread-safe, and cheap if one is already pending."""
        if self.woken_at < math.inf or self._stopped:
            return
        self.woken_at = monotonic()
        try:
            if running_loop() is self._loop:
                self._loop.call_soon(self._on_wake)
            elif not self._loop.is_closed():
                self._loop.call_soon_threadsafe(self._on_wake)
        except BaseException:
            self.woken_at = math.inf  # a signal handler has raised, so the pass may not be scheduled
            raise

    def starved(self, now: float) -> bool:
        """Whether a send pass is overdue, perhaps because the program never yields to the event loop."""
        return now - self.woken_at > STARVED_SECONDS

    async def room(self, seen: int) -> None:
        """Wait for buffer capacity. Returns at once if `progress` differs from `seen`, or the buffer is empty."""
        if self.progress == seen and self._core.unsettled and not self._stopped:
            self._room.clear()
            self.wake()
            await self._room.wait()

    def made_room(self) -> None:
        """Wake the senders that wait for buffer capacity."""
        self.progress += 1
        self._room.set()

    async def stop(self) -> None:
        """End streams and timers."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
        tasks = [task for task in (self._refresher, self._checker) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.gather(*(stream.close() for stream in list(self._streams.values())))
        self.made_room()

    # -- sending

    def _on_wake(self) -> None:
        if self._core.busy_partitions >= PAUSE_PARTITIONS_MIN and (now := monotonic()) < self._paused_until:
            self.woken_at = self._paused_until
            self._set_timer(self._paused_until, now)
        else:
            self._pump()

    def _pump(self) -> None:
        now = monotonic()
        late = now - min(self.woken_at, self._timer_at)
        self.woken_at = math.inf
        if self._stopped:
            return
        core = self._core
        if late > HELD_UP_SECONDS:
            self._held_up(late)
        slept = asleep() - self._asleep
        if slept > SLEEP_SECONDS:
            self._asleep += slept
            core.slept(slept)
        if core.expire(now):
            self.made_room()
        if self.on_pass is not None:
            self.on_pass()
        for stream in self._streams.values():
            if stream.stalled(now, STALLED_SECONDS) and _idle(self._checker):
                self._checker = asyncio.ensure_future(self._check_stalled())
            stream.expire(now)
        for address, attempts in core.poll(now, self._leader_of):
            self._stream(address).send(attempts)
        if self._leaderless and self._refresher is None:
            self._refresher = Background(self._find_leaders)
        if core.busy_partitions >= PAUSE_PARTITIONS_MIN:
            ended = monotonic()
            self._paused_until = ended + min(PAUSE_FACTOR * (ended - now), PAUSE_SECONDS_MAX)
        self._arm(now)

    def _held_up(self, seconds: float) -> None:
        """Extend deadlines by the time for which the event loop was blocked, since nothing was sent or received."""
        self._timer_at = math.inf  # or the timer, which is equally late, would count the same delay again
        for batch in self._core.unsettled_batches():
            batch.deadline += seconds
        for stream in self._streams.values():
            stream.held_up(seconds)

    def _arm(self, now: float) -> None:
        at = self._core.next_wakeup(now)
        if self._streams and self._core.unsettled:
            look_at = now + STALLED_SECONDS / 2  # to check for stalled streams
            at = look_at if at is None else min(at, look_at)
        if at is not None:
            self._set_timer(max(at, self._paused_until), now)

    def _set_timer(self, at: float, now: float) -> None:
        if self._timer_at <= at or self._stopped:
            return  # an early timer just checks again, which is cheaper than resetting it for every record
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_later(max(0.001, at - now), self._time_out)

    def _time_out(self) -> None:
        self.woken_at = min(self.woken_at, self._timer_at)
        self._timer_at = math.inf
        self._pump()

    def _leader_of(self, sender: PartitionSender) -> str | None:
        if self.may_send is not None and not self.may_send(sender):
            return None
        leader = self._cluster.cache.leader_and_epoch(sender.topic, sender.partition)
        if leader is None:
            self._leaderless.add(sender.topic)
            return None
        address, leader_epoch = leader
        sender.led_in(leader_epoch)
        return address

    def _stream(self, address: str) -> ProduceStream:
        stream = self._streams.get(address)
        if stream is None:

            async def connect() -> Connection:
                return await self._cluster.pool.get(address, ATTEMPT_SECONDS, producing=address not in self._sharing)

            stream = self._streams[address] = ProduceStream(
                address,
                connect,
                compression=self._core.settings.compression,
                request_timeout=REQUEST_SECONDS,
                on_result=self._on_result,
                on_end=self._on_end,
                on_unsendable=self._on_unsendable,
                on_request_done=self._core.request_done,
                on_progress=self._on_progress,
            )
        return stream

    # -- results

    def _on_result(self, attempt: Attempt, result: pb.ProduceResult, address: str) -> None:
        self._cluster.heard(address)
        now = monotonic()
        self._core.pacing.answered(address, attempt.sent_at, now)
        # Twice as much in flight would take twice as long: still well within the time of a request, and of a ping.
        if now - attempt.sent_at < REQUEST_SECONDS / 4:
            self._core.flow.widen(address, attempt.batch.size_bytes)
        if result.HasField("error") and result.error.code != pb.OK:
            self._on_error(attempt, result.error, address)
        else:
            self._core.appended(
                attempt, result.base_offset, append_time_ms=result.append_time_ms, duplicate=result.duplicate
            )

    def _on_progress(self) -> None:
        """Schedule a pass behind the tasks that the results have woken, so that their next records join it."""
        self.made_room()
        if self._core.unsettled or self._leaderless:
            self.wake()

    def _on_error(self, attempt: Attempt, error: pb.Error, address: str) -> None:
        sender = attempt.sender
        cache = self._cluster.cache
        news = error.HasField("leader") and cache.learn_leader(sender.topic, sender.partition, error.leader)
        if not news and kind_of(error.code).refresh_metadata:
            cache.forget_leader(sender.topic, sender.partition, address)
        if news and error.leader.address not in cache.addresses():
            self._leaderless.add(sender.topic)  # refresh the node list while some known nodes still answer
        # With several batches in flight, only the first error changes the cached leader.
        moved = cache.leader(sender.topic, sender.partition) not in (None, address)
        self._core.refused(attempt, from_wire(error), monotonic(), at_once=news or moved)
        if sender.trouble is not None and sender.unsettled:
            self._cluster.mention(sender.trouble, sender.trouble_since)

    def _on_unsendable(self, attempt: Attempt, cause: QuorumlogError) -> None:
        self._core.refused(attempt, cause, monotonic())
        self.made_room()
        self.wake()

    def _on_end(self, stream: ProduceStream, lost: list[Request], cause: QuorumlogError) -> None:
        if self._streams.get(stream.address) is stream:
            del self._streams[stream.address]
        self._core.pacing.forget(stream.address)
        now = monotonic()
        if not self._stopped:  # otherwise the node is not at fault
            self._cluster.cache.forget_node(stream.address)
            self._cluster.note(stream.address, cause)
        if lost and now - lost[0].sent_at > REQUEST_SECONDS / 2:
            self._core.flow.narrow(stream.address)
        settle: Callable[[Attempt, QuorumlogError, float], None] = self._core.lost
        if isinstance(cause, LimitExceeded):  # the connection limit, so the node has read nothing
            kind = LimitExceeded if stream.address in self._sharing else Retriable
            cause = kind(cause.message, hint=cause.hint, code=cause.code, outcome=Outcome.NOT_APPENDED)
            self._sharing.add(stream.address)
            settle = self._core.refused
        for request in lost:
            self._core.request_done(stream.address)
            for attempt in request.attempts.values():
                settle(attempt, cause, now)
        self.made_room()
        self.wake()
        senders = (attempt.sender for request in lost for attempt in request.attempts.values())
        if since := [sender.trouble_since for sender in senders if sender.trouble is not None]:
            self._cluster.mention(cause, min(since))

    # -- leaders

    async def _check_stalled(self) -> None:
        """Look up the leaders of batches that a node has not answered. Give its stream up if leadership has moved."""
        try:
            late = []
            now = monotonic()
            for address, stream in self._streams.items():
                stalled = stream.stalled(now, STALLED_SECONDS)
                if stalled:
                    silence = TimedOut(f"{address} has not answered for {SLOW_SECONDS:g} s")
                    self._cluster.note(address, silence)
                    if stream.stalled(now, SLOW_SECONDS):
                        self._cluster.mention(silence, now - SLOW_SECONDS)
                late += stalled
            with contextlib.suppress(QuorumlogError):
                await self._cluster.refresh({attempt.sender.topic for attempt in late}, ATTEMPT_SECONDS)
            for stream in list(self._streams.values()):
                leaders = {
                    self._cluster.cache.leader(attempt.sender.topic, attempt.sender.partition)
                    for attempt in stream.stalled(monotonic(), STALLED_SECONDS)
                }
                if leaders - {stream.address, None}:
                    stream.give_up()
            await asyncio.sleep(STALLED_SECONDS / 4)
        finally:
            self._checker = None

    async def _find_leaders(self) -> None:
        began = monotonic()
        topics: set[str] = set()
        try:
            while self._leaderless and not self._stopped:
                topics, self._leaderless = self._leaderless, set()
                try:
                    failed = await self._cluster.refresh(topics, ATTEMPT_SECONDS)
                except QuorumlogError as error:
                    failed = dict.fromkeys(topics, error)
                for topic, cause in failed.items():
                    if cause.may_pass:
                        self._core.unreachable(topic, cause, monotonic())
                    else:
                        self._core.fail_topic(topic, refusal_of("write", cause))
                        self.made_room()
                self._pump()  # also tells whether anything is still without a leader
                if self._leaderless:
                    self._cluster.waiting_for_leaders(self._leaderless, began)
                    await asyncio.sleep(until_elected(monotonic() - began, self._cluster.rng))
        except Exception as error:  # noqa: BLE001 - nobody awaits this task: the records' futures tell
            cause = unexpected("the leader lookup", error)
            for topic in topics | self._leaderless:
                self._core.fail_topic(topic, cause)
            self._leaderless.clear()
            self.made_room()
        except asyncio.CancelledError:
            self._leaderless |= topics
            raise
        self._refresher = None


def _idle(task: asyncio.Task[None] | None) -> bool:
    """The end of `asyncio.run` can cancel a task before it starts, and then it does not clear its own reference."""
    return task is None or task.done()
