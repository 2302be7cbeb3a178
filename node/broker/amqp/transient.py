"""Transient queues: exclusive ones, and auto-delete ones that are not durable. They live and end with one process."""

import logging
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from quorumlog.node.amqp.arguments import policy_of
from quorumlog.node.amqp.message import SharedMessage
from quorumlog.node.amqp.routing import Queue
from quorumlog.node.broker.amqp.cluster import Cluster
from quorumlog.node.broker.amqp.direct import Bypass, DirectConsumers
from quorumlog.node.broker.amqp.findings import transient_finding
from quorumlog.node.broker.amqp.publisher import AmqpPublisher
from quorumlog.node.broker.amqp.sized_log import RECORD_OVERHEAD_BYTES, SizedLog
from quorumlog.node.broker.amqp.spill import Spiller
from quorumlog.node.broker.amqp.spill_files import SpillFiles
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.peers.relay import OnResponse, failure
from quorumlog.node.broker.produce.receipt_expiry import DeletedSources, live_queue_ids
from quorumlog.node.metadata.queues import with_defaults
from quorumlog.node.queues.capacity import OPEN_RESERVED, NodeUsage
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.replicated.message import Status
from quorumlog.node.queues.replicated.move_receipts import MoveReceipts
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.node.storage.datadir.files import FileSystem
from quorumlog.node.util.drops import Drop
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import MovedLetters
from quorumlog.proto.relay_pb2 import Response

log = logging.getLogger(__name__)

SPILL_SHARE: Final = 1 / 2
"""Above this share of the transient queues' memory limit, the largest queues move messages to disk."""
CACHE_SHARE: Final = 1 / 4
"""The share of the memory limit that caches messages read back from disk."""
OPEN_RESERVED_MIN: Final = 32
"""Unacknowledged messages that each queue may have, however many the others hold."""
FREE_MULTIPLE: Final = 7
"""A queue is full when it holds this multiple of the free memory, so an unread queue cannot take it all."""
GUARANTEED_BYTES: Final = 16 << 10
"""Up to this size no queue is full."""
HEADROOM_FACTOR: Final = 1.5
"""Multiplies the memory limit for a publisher that also consumes the queue.

Blocking it would also block the acks behind its publishes, which free memory.
"""
OVERDRAFT_FACTOR: Final = 2
"""Publishers that do not wait for their answers are refused at this multiple of the limit."""
_HINT: Final = "consume faster, free disk space, or raise memory_bytes"


def _native(queue: Queue) -> pb.Queue:
    policy = with_defaults(queue.name, policy_of(queue.definition))
    return pb.Queue(name=queue.name, queue_id=queue.definition.queue_id, policy=policy)


class Arrival(NamedTuple):
    """A publish to one queue. Until it is stored, it shares its record with the other `copies` of a broadcast."""

    shared: SharedMessage
    copies: int
    refuse_if_full: bool
    headroom: bool
    reply: OnResponse
    letter: MovedLetters | None = None
    """Its identity, if a queue moves it here."""

    @property
    def size_bytes(self) -> int:
        """This copy's share of the record's memory, plus overhead."""
        return self.shared.size_bytes // self.copies + RECORD_OVERHEAD_BYTES


class TransientQueues:
    """The transient queues of this process. A queue that cannot spill fills up. It then stores what arrives, but delays
    the answer.
    """

    def __init__(
        self,
        context: BrokerContext,
        files: FileSystem,
        cluster: Cluster,
        publisher: AmqpPublisher,
        direct: DirectConsumers,
        size_bytes_max: int,
    ) -> None:
        self.size_bytes = 0
        self._cluster = cluster
        self._publisher = publisher
        self._direct = direct
        self._size_bytes_max = size_bytes_max
        self._queues: dict[int, tuple[Dispatcher, SizedLog]] = {}
        self._logs: dict[int, SizedLog] = {}
        self._files = SpillFiles(context, files, int(CACHE_SHARE * size_bytes_max))
        self.spiller = Spiller(context, self._files, self._logs)
        self._usage = NodeUsage(cluster.drops, size_bytes_max)
        """An unacknowledged message takes memory even when its record is on disk."""
        self._bypasses: dict[int, Bypass] = {}
        self._received: dict[int, tuple[MoveReceipts, DeletedSources]] = {}
        """By queue id: the letters that other queues have moved there."""
        self._unanswered: dict[tuple[int, bool, bool], list[OnResponse]] = {}
        """The delayed answers to publishers, by the arguments of `_must_wait`."""
        self._arrivals: dict[int, deque[Arrival]] = {}
        """By queue id: publishes that wait for spilling to free memory.

        Storing a burst at once would copy it for every stuck subscriber.
        """
        self._arrivals_bytes = 0
        self._deleted: list[tuple[Dispatcher, SizedLog, pb.Error]] = []

    def dispatcher(self, queue: Queue) -> Dispatcher | None:
        """The queue's dispatcher, if it belongs to this process. Unacked direct deliveries are stored first."""
        cluster = self._cluster
        definition = queue.definition
        if (definition.node_id, definition.process_id) != (cluster.node_id, cluster.process_id):
            return None
        if definition.queue_id not in self._queues:
            self._start(queue, SizedLog(self, self._files))
            if definition.queue_id not in self._queues:
                return None
        self._bypasses[definition.queue_id].store_unacked()
        return self._queues[definition.queue_id][0]

    def _start(self, queue: Queue, memory: SizedLog) -> None:
        """Create a dispatcher. After an exception it is closed until it is replaced, but its log takes messages."""
        cluster = self._cluster
        queue_id = queue.definition.queue_id
        dispatcher: Dispatcher | None = None

        def create() -> None:
            nonlocal dispatcher
            failed = self._queues.get(queue_id)
            route = self._publisher.dead_letter_route(queue)
            dispatcher = Dispatcher(
                _native(queue),
                route,
                memory.state,
                memory,
                cluster.clock,
                cluster.timers,
                cluster.rng,
                self._usage,
                first_serial=failed[0].leases.granted + 1 if failed else 1,
                amqp=True,
            )
            self._queues[queue_id] = dispatcher, memory
            self._logs[queue_id] = memory
            memory.wake = dispatcher.wake
            self._bypasses[queue_id] = Bypass(dispatcher, memory, self._direct)

        def drop() -> None:
            if dispatcher is not None and not dispatcher.closed:
                part.run(self.store_unacked, queue)
                dispatcher.close(make_error(pb.NOT_YET_AVAILABLE, f"queue {queue.name!r} has had an internal error"))

        def restart() -> None:
            known = self._queues.get(queue_id)
            current = cluster.routes.current(queue.definition)
            if known is not None and known[0].closed and current is not None:
                self._start(current, known[1])

        part = cluster.supervisor.part(f"transient queue {queue.name!r}", None, drop, restart)
        part.run(create)

    def reconfigure(self, queue: Queue) -> None:
        """Apply the queue arguments that a policy has changed."""
        if (dispatcher := self.dispatcher(queue)) is not None:
            dispatcher.configure(_native(queue), self._publisher.dead_letter_route(queue))
            self._bypasses[queue.definition.queue_id].follow_policy()

    def bypass(self, queue_id: int, shared: SharedMessage, letter: MovedLetters | None = None) -> bool:
        """Deliver a message without storing it, if a consumer waits for it and no limit is in the way."""
        if (bypass := self._bypasses.get(queue_id)) is None or queue_id in self._arrivals:
            return False
        memory = self._queues[queue_id][1]
        size_bytes = shared.size_bytes + RECORD_OVERHEAD_BYTES
        fits = memory.size_bytes + size_bytes <= GUARANTEED_BYTES or not self._is_full(memory, False, size_bytes)
        if letter is None:
            return fits and bypass.deliver(shared)
        if delivered := fits and not self._has(queue_id, letter) and bypass.deliver(shared):
            self._note(queue_id, letter)
        return delivered

    def _has(self, queue_id: int, letter: MovedLetters) -> bool:
        return queue_id in self._received and bool(self._received[queue_id][0].repeats([letter]))

    def _note(self, queue_id: int, letter: MovedLetters) -> None:
        if queue_id not in self._received:
            self._received[queue_id] = MoveReceipts(), DeletedSources()
        self._received[queue_id][0].add([letter])

    def store_unacked(self, queue: Queue) -> None:
        """Store unacked direct deliveries, so that the dispatcher counts them.

        Call it before a consumer requeues messages, or they could go to a consumer that is already at its prefetch
        limit.
        """
        if (bypass := self._bypasses.get(queue.definition.queue_id)) is not None:
            bypass.store_unacked()

    def bypassed(self, queue_id: int) -> int:
        """The number of messages that were settled without being stored."""
        return self._bypasses[queue_id].settled if queue_id in self._bypasses else 0

    def append(self, queue_id: int, arrival: Arrival) -> None:
        """Store a record in a queue that has its dispatcher, or say why not."""
        if not (queue_id in self._arrivals or (arrival.copies > 1 and self._awaits_spill(queue_id, arrival))):
            self._store(queue_id, arrival)
        elif self.size_bytes + self._arrivals_bytes >= OVERDRAFT_FACTOR * self._size_bytes_max:
            arrival.reply(failure(self._no_memory(queue_id)))
        else:
            self._arrivals.setdefault(queue_id, deque()).append(arrival)
            self._arrivals_bytes += arrival.size_bytes

    def _awaits_spill(self, queue_id: int, arrival: Arrival) -> bool:
        return self._exceeds(1, queue_id, arrival.shared) and self.spiller.frees_memory

    def _store_arrivals(self) -> None:
        """Store waiting publishes as memory allows, round-robin across the queues."""
        turns = deque(self._arrivals)
        while turns:
            waiting = self._arrivals[queue_id := turns.popleft()]
            if queue_id in self._queues and self._awaits_spill(queue_id, waiting[0]):
                continue
            arrival = self._arrivals.pop(queue_id).popleft()
            self._arrivals_bytes -= arrival.size_bytes
            if waiting:
                self._arrivals[queue_id] = waiting
                turns.append(queue_id)
            if queue_id in self._queues:
                self._store(queue_id, arrival)
            else:
                self._cluster.drops[Drop.QUEUE_DELETED] += 1
                arrival.reply(Response())

    def _store(self, queue_id: int, arrival: Arrival) -> None:
        shared, _, refuse_if_full, headroom, reply, letter = arrival
        if letter is not None and self._has(queue_id, letter):
            reply(Response())
            return
        (record := pb.Record()).CopyFrom(shared.record)  # other queues give it other offsets
        dispatcher, memory = self._queues[queue_id]
        name = dispatcher.queue.name
        refusal = dispatcher.refusal(memory.end, 1, [len(record.value)], exact=True)
        if refusal or self._exceeds(OVERDRAFT_FACTOR, queue_id, shared):
            reply(failure(refusal or self._no_memory(queue_id)))
            return
        if refuse_if_full and self._must_wait(queue_id, True, headroom):
            reply(failure(make_error(pb.THROTTLED, f"transient queue {name!r} is full", hint=_HINT)))
            return
        memory.append(record, self._cluster.clock.earlier_wall_ms())
        if letter is not None:
            self._note(queue_id, letter)
        dispatcher.wake()
        if refuse_if_full or not self._is_full(memory, headroom):
            reply(Response())
            return
        is_letter = any(b"x-death" in header.value for header in record.headers)
        self._unanswered.setdefault((queue_id, is_letter, headroom), []).append(reply)
        if not memory.warned:
            memory.warned = True
            log.warning("transient queue %r has used up its memory, so its publishers wait: %s", name, _HINT)

    def _is_full(self, memory: SizedLog, headroom: bool, added_bytes: int = 0) -> bool:
        limit = self._size_bytes_max * (HEADROOM_FACTOR if headroom else 1)
        free_bytes = limit - self.size_bytes - added_bytes
        return memory.size_bytes + added_bytes > max(GUARANTEED_BYTES, FREE_MULTIPLE * free_bytes)

    def _exceeds(self, factor: int, queue_id: int, shared: SharedMessage) -> bool:
        """Whether `factor` times the memory limit is used, and the record takes its queue over GUARANTEED_BYTES."""
        taken = self.size_bytes >= factor * self._size_bytes_max
        return taken and self._logs[queue_id].size_bytes + shared.size_bytes > GUARANTEED_BYTES

    def _no_memory(self, queue_id: int) -> pb.Error:
        name = self._queues[queue_id][0].queue.name
        return make_error(pb.THROTTLED, f"the node of transient queue {name!r} has no memory left", hint=_HINT)

    def flush(self) -> None:
        """Spill if memory is short, and let the publishers go on whose queue has room again, or is gone."""
        if self.spiller.outputs and self._cluster.relay.memory.should_spill:
            self._files.part.run(self.spiller.step_outputs)
        if self.size_bytes > SPILL_SHARE * self._size_bytes_max:
            self._files.part.run(self.spiller.step)
        if self._arrivals:
            self._store_arrivals()
        if self._unanswered:
            for key in [key for key in self._unanswered if not self._must_wait(*key)]:
                for reply in self._unanswered.pop(key):
                    reply(Response())

    def _must_wait(self, queue_id: int, is_letter: bool, headroom: bool) -> bool:
        if queue_id not in self._queues:
            return False
        dispatcher, memory = self._queues[queue_id]
        if is_letter and dispatcher.table.counts[Status.DYING] and not dispatcher.table.length:
            return False  # two full queues that dead-letter to each other would wait for ever
        return self._is_full(memory, headroom)

    def recount(self) -> None:
        """Update what depends on the queues' number and sizes."""
        self.spiller.count_freed()
        self._usage.outcomes.clear()  # no metric reads them
        share = self._usage.open_max // 2 // max(1, len(self._queues))
        self._usage.open_reserved = min(max(OPEN_RESERVED_MIN, share), OPEN_RESERVED)

    def forget_deleted_sources(self, now: float) -> None:
        """Drop what the queues remember of letters from queues that no longer exist."""
        live = live_queue_ids(self._cluster.catalogue) if self._received else set()
        for receipts, sources in self._received.values():
            sources.watch(receipts, live, now)
            receipts.forget(sources.take_due(now))

    def findings(self) -> Iterator[pb.Finding]:
        """The queues that are not read fast enough: first those that hold up publishers, then by bytes on disk."""
        full = {queue_id for queue_id, _, _ in self._unanswered} | self._arrivals.keys()
        logs = self._logs
        used = [one for one in logs if logs[one].size_bytes and one in self._cluster.catalogue.amqp.transient]
        for queue_id in sorted(
            used, key=lambda one: (not (one in full or logs[one].problem), -logs[one].spilled_bytes)
        ):
            queue = self._cluster.catalogue.amqp.transient[queue_id]
            stats = stats_of(self._queues[queue_id][0])
            obstacle = self.spiller.obstacle(queue_id) if queue_id in full else ""
            if (found := transient_finding(queue, stats, logs[queue_id], obstacle)) is not None:
                yield found

    def drop_deleted(self) -> None:
        """End the queues that have left the topology."""
        for queue_id in sorted(self._queues.keys() - self._cluster.catalogue.amqp.transient.keys()):
            self._bypasses.pop(queue_id).store_unacked()
            dispatcher, memory = self._queues.pop(queue_id)
            del self._logs[queue_id]
            self._received.pop(queue_id, None)
            error = make_error(
                pb.UNKNOWN_QUEUE, f"queue {dispatcher.queue.name!r} was deleted", hint="declare it again"
            )
            dispatcher.workers.close(error, dispatcher.guard)
            self._deleted.append((dispatcher, memory, error))
        self.free_drained()

    def free_drained(self) -> None:
        """Free the deleted queues that have no dead letters left to move."""
        deleted, self._deleted = self._deleted, []
        for dispatcher, memory, error in deleted:
            dying = None if dispatcher.closed else dispatcher.guard(dispatcher.drain)
            if dying:
                self._deleted.append((dispatcher, memory, error))
            else:
                memory.clear()
                dispatcher.close(error, deleted=True)
