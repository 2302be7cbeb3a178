"""The pauses of one queue on one partition.

A worker asks for a pause when it postpones a job. The pause is replicated apart from that job's row, because its cause
lies outside the queue: it stays when the job is cancelled, purged or evicted, and begins even if the lease was lost.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from heapq import heappop, heappush
from typing import Final, NamedTuple

from quorumlog.common.queues.key_hashes import key_hash_of
from quorumlog.node.clock import ClusterClock
from quorumlog.node.queues.log import NO_RECORD, NotLoaded, QueueLog
from quorumlog.node.queues.pauses.spread import Partitions, Spread
from quorumlog.node.queues.replicated.message import QueueMessage, Status
from quorumlog.node.queues.table import MessageTable
from quorumlog.node.util.callbacks import ignore
from quorumlog.node.util.lazy_heap import STALE_MIN
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import QueueUpdate

WHOLE_QUEUE: Final = 2
"""Stands for the key hash in a pause of the queue. It is stored, and no key has it."""
KEYS_MAX: Final = 50_000
"""With so many paused keys, the pause of a further one applies to the whole queue. That bounds updates and notices."""
SPREAD_SECONDS: Final = 1.0
"""How long the confirmation of a pause waits for other partitions. One without a leader must not hold up workers."""


class _Confirmation(NamedTuple):
    """The answer to a request that has asked for a pause, or has followed one."""

    due: float
    """When it no longer waits for other partitions, in seconds of the monotonic clock."""
    send: Callable[[], None]


class Pauses:
    """Keys are given by their hash. `wake(seconds)` schedules the dispatcher's next run, which calls `run`."""

    def __init__(
        self,
        stored: Iterable[pb.QueuePause],
        table: MessageTable,
        log: QueueLog,
        clock: ClusterClock,
        wake: Callable[[float], None],
        partition: int,
        partitions: Partitions | None,
    ) -> None:
        self.by_key = {pause.key_hash: pause for pause in stored}
        """The pauses that have not ended, including that of WHOLE_QUEUE. Only this class changes it."""
        self.on_begun: Callable[[pb.WorkResponse], None] = ignore
        """Gets the notice for workers when pauses have begun."""
        self.on_changed: Callable[[int], None] = ignore
        """Gets each key whose pause has begun or ended."""
        self._table = table
        self._log = log
        self._clock = clock
        self._wake = wake
        self._partition = partition
        self._partitions = partitions
        self._spread = None if partitions is None else Spread(partitions, partition, self.by_key, partial(wake, 0))
        self._ends = sorted((pause.ends_ms, key) for key, pause in self.by_key.items())
        """A heap of the end and key of each pause. Stale entries are skipped."""
        self._unread: deque[pb.QueuePause] = deque()
        """Pauses whose key must first be read from the job's record."""
        self._unannounced: list[int] = []
        """The keys whose pause has begun since the last notice."""
        self._changed: dict[int, None] = {}
        """The keys whose pause has begun, grown or ended since the last update."""
        self._confirmations: deque[_Confirmation] = deque()

    @property
    def holds_all(self) -> bool:
        """Whether nothing may be delivered."""
        return WHOLE_QUEUE in self.by_key or bool(self._unread)

    def left_ms(self, key: int) -> int:
        """How much longer a key, or WHOLE_QUEUE, is paused; 0 if it is not."""
        pause = self.by_key.get(key)
        return 0 if pause is None else max(1, pause.ends_ms - self._clock.earlier_wall_ms())

    @property
    def key_count(self) -> int:
        """How many single keys are paused."""
        return len(self.by_key) - (WHOLE_QUEUE in self.by_key)

    def of_keys(self) -> list[pb.QueuePause]:
        """The pauses of single keys, whichever partition they began on. They must not be changed."""
        return [pause for key, pause in self.by_key.items() if key != WHOLE_QUEUE]

    def refusal(self) -> pb.Error | None:
        """Why no pause can be asked for."""
        return self._partitions.refusal() if self._partitions else None

    def ask(self, settlement: pb.Settlement, ends_ms: int) -> None:
        """Begin the pause of a settlement, before that is applied."""
        lease = settlement.lease
        if not (0 <= lease.offset < self._log.end and self._log.continues(lease.leader_epoch)):
            return  # it names no job
        pause = pb.QueuePause(key_hash=WHOLE_QUEUE, ends_ms=ends_ms, partition=self._partition, offset=lease.offset)
        message = self._table.open.get(lease.offset)
        if settlement.pause == pb.Settlement.PAUSE_QUEUE:
            self.add(pause)
        elif message is not None and (key := message.key_hash or message.fair_hash):
            pause.key_hash = key
            self.add(pause)
        else:
            self._unread.append(pause)
        self._wake(0)

    def add(self, pause: pb.QueuePause) -> None:
        """Begin a pause of any partition, unless a longer one covers it."""
        if pause.key_hash not in self.by_key and len(self.by_key) >= KEYS_MAX:
            pause.key_hash = WHOLE_QUEUE
        key = pause.key_hash
        if key not in self.by_key:
            self._unannounced.append(key)
            self.on_changed(key)
        elif self.by_key[key].ends_ms >= pause.ends_ms:
            return
        self.by_key[key] = pause
        self._changed[key] = None
        self._table.after_commit.append(ignore)  # so that the update does not linger
        heappush(self._ends, (pause.ends_ms, key))
        if len(self._ends) > 2 * len(self.by_key) + STALE_MIN:
            self._ends = sorted((one.ends_ms, one.key_hash) for one in self.by_key.values())
        if self._spread is not None and pause.partition == self._partition:
            self._spread.add(key)

    @property
    def is_confirming(self) -> bool:
        """Whether an answer waits in `confirm`. Later answers on a stream must go the same way, to keep their order."""
        return bool(self._confirmations)

    def confirm(self, send: Callable[[], None], *, has_pause: bool) -> None:
        """Call `send` once the changes so far are committed, and a request's pause holds on all partitions."""
        self._confirmations.append(_Confirmation(self._clock.now() + (SPREAD_SECONDS if has_pause else 0), send))
        self._wake(0)

    def defers(self, message: QueueMessage, record: pb.Record) -> bool:
        """Delay a message that was just taken, if its key is paused. A fair queue never takes such a message."""
        if (pause := self.by_key.get(key_hash_of(record))) is None:
            return False
        message.not_before_ms = pause.ends_ms
        message.waits_for_pause = True
        self._table.rewrite(message)
        self._table.enqueue(message)
        self._wake((pause.ends_ms - self._clock.earlier_wall_ms()) / 1000)
        return True

    def resume(self, key: int | None) -> list[int]:
        """End the pause of a key, or all with None, and return the keys whose pause has ended."""
        ended = [one for one in self.by_key if key in (None, one)]
        for one in ended:
            self._end(one)
        # Not every message knows its key. Those of the other pauses are held back again when their turn comes.
        for message in list(self._table.open.values()) if ended else ():
            if message.waits_for_pause and message.status is Status.DELAYED:
                self._table.retry(message, 0)
        return ended

    def _end(self, key: int) -> None:
        del self.by_key[key]
        self._changed[key] = None
        self.on_changed(key)

    def run(self, now_ms: int) -> None:
        """End the pauses that are over, and make new ones known."""
        if not (self.by_key or self._unread or self._confirmations):
            return
        with suppress(NotLoaded):
            self._read_keys()
        while self._ends and self._ends[0][0] <= now_ms:
            ends_ms, key = heappop(self._ends)
            if key in self.by_key and self.by_key[key].ends_ms == ends_ms:
                self._end(key)
        if self._ends:
            self._wake((self._ends[0][0] - now_ms) / 1000)
        if self._unannounced:
            notice = notice_of(self._unannounced)
            self._unannounced = []
            self.on_begun(notice)
        if self._spread is not None:
            self._spread.run()
        self._pass_confirmations()

    def _read_keys(self) -> None:
        """Raises NotLoaded."""
        while self._unread:
            pause = self._unread[0]
            record, _ = self._log.read(pause.offset)
            if record is not NO_RECORD:  # otherwise only a pause of the whole queue is sure to cover its key
                pause.key_hash = key_hash_of(record)
            self.add(self._unread.popleft())

    def _pass_confirmations(self) -> None:
        now = self._clock.now()
        is_spread = self._spread is None or self._spread.is_done
        while self._confirmations and not self._unread:
            if not is_spread and now < self._confirmations[0].due:
                self._wake(self._confirmations[0].due - now)
                return
            self._table.after_commit.append(self._confirmations.popleft().send)

    def write_changes(self, update: QueueUpdate) -> None:
        """Move what has changed into an update."""
        for key in self._changed:
            update.pauses.append(self.by_key.get(key) or pb.QueuePause(key_hash=key))
        self._changed.clear()


def notice_of(keys: Collection[int]) -> pb.WorkResponse:
    """What tells a worker of the pauses of these keys."""
    if WHOLE_QUEUE in keys:
        return pb.WorkResponse(paused_queue=True)
    return pb.WorkResponse(paused_keys=keys)


def asks_for_pause(settlements: Iterable[pb.Settlement]) -> bool:
    return any(one.pause for one in settlements)
