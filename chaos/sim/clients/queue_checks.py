"""The invariants of work queues and timers, checked at every commit and at every delivery that a leader decides.

no loss       a message is settled only after an ack, or after its dead letter is committed; no trim passes it before
one copy      a move stores one dead letter, however many leaders send it
no phantom    only what was sent is delivered, unchanged; nothing cancelled, unresolved, uncommitted or filtered out
acks          a confirmed ack is committed, and neither that leader nor a later one delivers the message again
leases        one holder within a term; tokens rise; no worker exceeds its prefetch
attempts      they never fall or exceed the limit, and only the first delivery lacks `redelivered`
order         first deliveries keep the order of their priority; with keys, the predecessor is settled or dying
timers        each fires once or is cancelled, never early, and keeps its record in the log until then

`Invariants` compares the state of replicas, and `Run` waits for the queues to drain.
"""

from collections import defaultdict
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from math import inf

from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.core.queues.job import Job, Start
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.compaction.state import CompactionState
from quorumlog.node.queues.replicated.message import QueueMessage
from quorumlog.node.queues.replicated.state import QueueState
from quorumlog.node.replica.replica import Replica
from quorumlog.node.scheduling.table import ENTRY
from quorumlog.node.storage.log.batches import entry_to_wire
from quorumlog.node.storage.log.reads import unpack_segment
from quorumlog.node.transactions.markers import read_marker
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import queue_headers as names
from quorumlog.proto.amqp_headers import ENVELOPE
from quorumlog.proto.batch import CONTROL, TRANSACTIONAL
from quorumlog.proto.internal_pb2 import TransactionControl
from quorumlog.proto.rows import batch_to_rows
from quorumlog.raft import Entry, EntryKind

TOPIC = "jobs"
DEAD = "jobs.dead"
CRON = b"cron"


@dataclass(slots=True)
class Sent:
    """What the sender knows about a record."""

    record: pb.Record
    due_ms: int = 0
    unresolved: bool = False
    cancelled: bool = False
    appended: bool = False
    may_be_lost: bool = False
    """Its sender does not retry."""


@dataclass(slots=True)
class Message:
    """What has become of a record in one queue."""

    record: pb.Record
    priority: int
    expires: bool
    acked: bool = False
    dying: bool = False
    dead: bool = False
    move: int | None = None
    """The number of its latest move."""
    arrived_move: int | None = None
    settled_term: int = 0
    job: Job | None = None
    deliveries: list[tuple[int, int, int, bool]] = field(default_factory=list)
    """Term, serial, attempt and `redelivered`."""


def _message_of(queue: pb.Queue, record: pb.Record) -> Message | None:
    headers = {header.name: header.value for header in record.headers}
    if queue.policy.tags and headers.get(names.TAG, b"").decode() not in queue.policy.tags:
        return None
    return Message(record, min(int(headers.get(names.PRIORITY, 0)), queue.policy.max_priority), names.TTL in headers)


def _position(state: QueueState, priority: int) -> int:
    """The messages of a priority below this offset are open or settled."""
    if (backlog := state.backlogs.get(priority)) is None:
        return state.scanned
    return backlog.cursor if backlog.count else max(backlog.cursor, state.scanned)


def _has_left_backlog(state: QueueState, offset: int, priority: int) -> bool:
    return offset < _position(state, priority) or offset in state.removed


class QueueChecks:
    """Follows the one partition of `topic`. Raises Violation."""

    def __init__(self, world: World, queues: list[pb.Queue], topic: str = TOPIC, dead_topic: str = DEAD) -> None:
        self.sent: dict[bytes, Sent] = {}
        self.log: dict[int, pb.Record] = {}
        """By offset: every record that readers may get, also after its removal."""
        self.offsets: dict[bytes, int] = {}
        """The offset of each record in `log`, by value."""
        self.committed: list[str] = []
        """The values that transactions have committed."""
        self._uncommitted: dict[int, list[pb.Record]] = defaultdict(list)
        self._world = world
        self._topic = topic
        self._dead_topic = dead_topic
        self._queues: dict[str, pb.Queue] = {}
        self._intact_from = 0
        self._owned = False
        self._copies: dict[int, list[int]] = {}
        self._kept: set[int] = set()
        self._messages: dict[str, dict[int, Message]] = defaultdict(dict)
        self._unsettled: dict[str, dict[int, Message]] = defaultdict(dict)
        self._next_serial: dict[tuple[str, int], int] = {}
        self._group_id = 0
        self._cron_due_ms = 0
        self._cron_fired_ms = 0
        self._timers = 0
        for queue in queues:
            self.add_queue(queue)

    def add_queue(self, queue: pb.Queue) -> None:
        """Follow a queue that starts at the first record, and has had no consumer yet."""
        self._queues[queue.name] = copy(queue)
        self._owned |= queue.owns_topic
        for record in self.log.values():
            self._offer(queue, record)

    def require(self, holds: bool, what: str) -> None:
        """Fail the run unless it holds."""
        if not holds:
            raise Violation(f"seed {self._world.seed}: {what}", self._group_id)

    @property
    def drained(self) -> bool:
        """Whether every record was cancelled, or appended and settled."""
        waiting = self._timers or self._uncommitted or any(self._unsettled.values())
        return not waiting and all(one.appended or one.cancelled or one.may_be_lost for one in self.sent.values())

    def count_unsettled(self, name: str) -> int:
        return len(self._unsettled[name])

    def on_committed(self, replica: Replica, entry: Entry) -> None:
        """An entry of a partition was applied for the first time."""
        topic = replica.descriptor.topic
        machine = replica.partition
        if topic in (self._topic, self._dead_topic) and entry.kind is EntryKind.RECORDS:
            batch = entry_to_wire(entry)
            for record in batch_to_rows(batch, OPEN_LIMITS):
                if topic == self._dead_topic:
                    self._on_dead_letter(record)
                elif batch.flags & CONTROL:
                    self._on_marker(read_marker(batch.payload))
                elif batch.flags & TRANSACTIONAL:
                    self._uncommitted[batch.producer_id].append(record)
                else:
                    self._on_appended(record, batch.append_time_ms)
        if topic != self._topic or machine is None:
            return
        self._group_id = replica.group_id
        timers = machine.timers
        self._timers = len(timers.table)
        self._intact_from = machine.dirty_offset
        self._cron_due_ms = next((one.due_ms for one in map(timers.table.get, timers.schedules) if one), 0)
        self.require(timers.table.minimum(ENTRY) >= replica.log.first_index(), "a trim has passed a pending timer")
        if self._owned:
            self._follow_copies(machine.compaction, entry)
        for name, queue in self._queues.items():
            if (state := machine.queues.by_id.get(queue.queue_id)) is not None:
                if state.tags_version != queue.tags_version:
                    self._on_new_tags(queue, state)
                self._on_state(name, state, entry.term)
            if queue.policy.follows_retention:
                continue
            first = min(self._unsettled[name], default=machine.next_offset)
            self.require(machine.log_start_offset <= first, f"a trim has passed the unsettled message {name}@{first}")
            for offset in self._unsettled[name] if first < machine.compaction.offset else ():
                kept = offset >= machine.compaction.offset or offset in self._kept
                self.require(kept, f"the unsettled message {name}@{offset} is compacted")

    def is_dropped(self, offset: int) -> bool:
        """Whether a queue owns the topic, and no queue needs the record."""
        holding = (name for name, queue in self._queues.items() if not queue.policy.follows_retention)
        return self._owned and not any(offset in self._unsettled[name] for name in holding)

    def _follow_copies(self, compaction: CompactionState, entry: Entry) -> None:
        if entry.kind is EntryKind.SEGMENT:
            rows = [row for _, one in unpack_segment(entry) for row in batch_to_rows(entry_to_wire(one), OPEN_LIMITS)]
            self.require(all(row == self.log.get(row.offset) for row in rows), "a copy is changed or uncommitted")
            self._copies[entry.index] = [row.offset for row in rows]
            self._world.count("held_jobs_copied", len(rows))
        elif entry.kind is EntryKind.CONTROL:
            self._kept = {offset for segment in compaction.segments for offset in self._copies[segment.index]}

    def _on_marker(self, marker: TransactionControl) -> None:
        for record in self._uncommitted.pop(marker.producer_id, ()):
            if marker.action == TransactionControl.COMMIT:
                self.committed.append(record.value.decode())
                self._world.count("jobs_from_transactions")
                self._enqueue(record)

    def _on_appended(self, record: pb.Record, append_ms: int) -> None:
        if record.value == CRON:
            self.require(self._cron_fired_ms < self._cron_due_ms <= append_ms, "a schedule fires twice, or early")
            self._cron_fired_ms = self._cron_due_ms
            self._world.count("schedules_fired")
        else:
            self.require(record.value in self.sent, f"nobody sent {record.value!r}")
            sent = self.sent[record.value]
            what = f"{record.value!r} is appended"
            self.require((record.key, record.headers) == (sent.record.key, sent.record.headers), f"{what} changed")
            self.require(not sent.appended, f"{what} twice")
            self.require(not (sent.cancelled or sent.unresolved), f"{what}, but is cancelled or unresolved")
            self.require(append_ms >= sent.due_ms, f"{what} {sent.due_ms - append_ms} ms early")
            sent.appended = True
            self._world.count("timers_fired", bool(sent.due_ms))
        self._enqueue(record)

    def _enqueue(self, record: pb.Record) -> None:
        self.log[record.offset] = record
        self.offsets[record.value] = record.offset
        for queue in self._queues.values():
            self._offer(queue, record)

    def _offer(self, queue: pb.Queue, record: pb.Record) -> None:
        if (message := _message_of(queue, record)) is not None:
            self._messages[queue.name][record.offset] = message
            self._unsettled[queue.name][record.offset] = message

    def _on_new_tags(self, queue: pb.Queue, state: QueueState) -> None:
        """Apply a new tag filter to the records not yet reached, and to those that priority cursors scan again."""
        self.require(state.tags_version > queue.tags_version, f"{queue.name} goes back to earlier tags")
        queue.tags_version = state.tags_version
        queue.policy.tags[:] = state.tags
        unsettled = self._unsettled[queue.name]
        self._world.count("tags_altered")
        for offset, record in self.log.items():
            if (message := _message_of(queue, record)) is None:
                if offset not in state.open and not state.is_packed(offset):
                    unsettled.pop(offset, None)
            elif offset >= min(state.reached or 0, _position(state, message.priority)):
                unsettled[offset] = self._messages[queue.name].setdefault(offset, message)

    def _on_dead_letter(self, letter: pb.Record) -> None:
        headers = {header.name: header.value for header in letter.headers}
        if ENVELOPE in headers:  # an exchange has routed it, and it names no offset
            self._on_arrived(self._messages[self._topic][self.offsets[letter.value]])
            self._world.count("amqp_dead_letters")
            return
        message = self._messages[headers[names.DEAD_QUEUE].decode()][int(headers[names.DEAD_OFFSET])]
        self.require(letter.value == message.record.value, f"the dead letter {letter.value!r} names another message")
        self.require(message.expires or headers[names.DEAD_REASON] != b"expired", f"{letter.value!r} has no TTL")
        self._on_arrived(message)
        self._world.count("dead_letters")

    def _on_arrived(self, message: Message) -> None:
        what = f"the dead letter {message.record.value!r}"
        self.require(message.move is not None, f"{what} has no number")
        self.require(message.move != message.arrived_move, f"{what} is stored twice")
        message.dead = True
        message.arrived_move = message.move

    def _may_miss(self, name: str, offset: int) -> bool:
        return self._queues[name].policy.follows_retention and offset < self._intact_from

    def _on_state(self, name: str, state: QueueState, term: int) -> None:
        for offset, message in list(self._unsettled[name].items()):
            if offset in state.open:
                message.dying = bool(QueueMessage.from_row(offset, state.open[offset]).reason)
                message.move = state.moves.get(offset)
            elif _has_left_backlog(state, offset, message.priority) and not state.is_packed(offset):
                done = message.acked or message.dead
                missed = not done and self._may_miss(name, offset)
                self._world.count("jobs_missed", missed)
                self.require(done or missed, f"{name}@{offset} is settled without ack or dead letter")
                message.settled_term = term
                del self._unsettled[name][offset]

    def on_decided(self, name: str, new: pb.Deliveries) -> None:
        """A leader sends deliveries, which may never arrive."""
        term = new.leader_epoch
        policy = self._queues[name].policy
        self.require(new.first_serial >= self._next_serial.get((name, term), 0), f"tokens of {name} fall")
        self._next_serial[name, term] = new.first_serial + len(new.records)
        rows = zip(new.records, new.attempts, new.redelivered, strict=True)
        for serial, (record, attempt, redelivered) in enumerate(rows, new.first_serial):
            what = f"{name}@{record.offset} is delivered in term {term}"
            self.require(record.offset in self._messages[name], f"{what}, but is uncommitted or filtered out")
            message = self._messages[name][record.offset]
            self.require(record == message.record, f"{what}, changed")
            self.require(not 0 < message.settled_term <= term, f"{what}, but was settled in {message.settled_term}")
            # By token, because a deposed leader may still deliver.
            message.deliveries = sorted([*message.deliveries, (term, serial, attempt, redelivered)])
            _, _, attempts, marks = zip(*message.deliveries, strict=True)
            self.require(all(marks[1:]), f"{what}, and a redelivery is not marked: {message.deliveries}")
            in_order = list(attempts) == sorted(attempts)
            self.require(in_order and attempt <= policy.max_attempts, f"{what}, with attempts {attempts}")
            if policy.follows_retention:  # earlier messages may be gone, or have other tags
                continue
            earlier = self._predecessors(name, record)
            if policy.ordered_by_key and record.key:
                ahead = any(one.record.key == record.key and not one.dying for one in earlier)
                self.require(not ahead, f"{what}, before an earlier message with its key")
            elif not (policy.ordered_by_key or redelivered):  # the same step may go on to other workers
                self._world.after(0, partial(self._check_order, message, earlier, what))

    def _predecessors(self, name: str, record: pb.Record) -> list[Message]:
        """The unsettled messages that the queue's order may put before a record."""
        return [one for offset, one in self._unsettled[name].items() if offset < record.offset]

    def _check_order(self, message: Message, earlier: list[Message], what: str) -> None:
        same = (one for one in earlier if one.priority == message.priority)
        self.require(all(one.deliveries or one.expires for one in same), f"{what}, ahead of an older message")

    def on_received(self, job: Job) -> None:
        """A worker has a job. Taking it from another one costs an attempt."""
        message = self._messages[job.queue][job.offset]
        other = message.job
        message.job = job
        if other is not None and other._future is None and other.token[0] == job.token[0]:
            # When its stream ends, a session gives up a suspect that no program was allowed to start yet.
            is_given_up = other._start is Start.UNANNOUNCED and other._session.held.get(job.offset) is not other
            self.require(is_given_up or other.attempt != job.attempt, f"{job} has two holders")

    def settled_everywhere(self, name: str) -> set[int]:
        """The offsets that no leader may deliver from now on, not even a deposed one."""
        replicas = (broker.multi.replicas.get(self._group_id) for broker in self._world.brokers().values())
        term = min((one.raft.term for one in replicas if one is not None and one.raft.is_leader), default=inf)
        return {offset for offset, message in self._messages[name].items() if 0 < message.settled_term <= term}

    def on_delivered(self, name: str, value: bytes, settled: set[int]) -> int:
        """A Kafka or AMQP client has a message. `settled` is from before it asked. Returns the offset."""
        self.require(value in self.offsets, f"{name} delivers {value!r}, which is not committed")
        self.require(self.offsets[value] not in settled, f"{name} delivers {value!r} after it was settled")
        return self.offsets[value]

    def on_ack(self, name: str, offset: int) -> None:
        """A client is about to send an ack."""
        self._messages[name][offset].acked = True

    def on_ack_confirmed(self, name: str, offset: int) -> None:
        gone = offset not in self._unsettled[name] or self._may_miss(name, offset)
        self.require(gone, f"the ack of {name}@{offset} is confirmed but not committed")
