"""Runs a dispatcher for each queue of each partition that this node leads, and finds it for requests."""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final, override

from quorumlog.common.acls import amqp_resource
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.core.supervisor import Part
from quorumlog.node.broker.queues.cache import RecordCache
from quorumlog.node.broker.queues.findings import queue_findings
from quorumlog.node.broker.queues.letter_routes import LetterRoutes
from quorumlog.node.broker.queues.log import ReplicaQueueLog
from quorumlog.node.broker.queues.pause_calls import PauseCalls
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.groups.missed import RECENT_SECONDS
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.metadata.queues import no_queue
from quorumlog.node.queues.capacity import NodeUsage
from quorumlog.node.queues.dead_letters import Route
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.key_scan import KeyMatches, KeyScan, can_share_scan
from quorumlog.node.queues.limits import is_bounded, rejects_when_full
from quorumlog.node.queues.replicated.state import QueueState
from quorumlog.node.queues.requests.job_call import JobCall, check_request
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.node.queues.scanner import SCAN_AT_ONCE
from quorumlog.node.queues.watch import QueueWatch
from quorumlog.node.replica.replica import Replica
from quorumlog.node.util.tasks import Callback, Refused, check, uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.errors import make_error
from quorumlog.proto.rows import batch_to_rows

log = logging.getLogger(__name__)

FAILED: Final = "it has failed with an internal error, see quorumlog doctor"
LOSS_REPORTED_SECONDS: Final = 3600.0
FEW_QUEUES: Final = 4


@dataclass(slots=True)
class _LedPartition:
    log: ReplicaQueueLog
    dispatchers: dict[int, Dispatcher] = field(default_factory=dict)
    configuring: bool = False
    catalogue_version: int = -1
    """The metadata version that the dispatchers reflect."""
    failed: set[int] = field(default_factory=set)
    """The ids of the queues that wait for their restart after an exception."""
    granted: dict[int, int] = field(default_factory=dict)
    """By queue id: the last lease serial that its failed dispatchers have used."""
    key_scan: KeyScan | None = None
    """Wakes the queues that select records by key. None while the partition has no such queue."""
    scanning_alone: dict[int, Dispatcher] = field(default_factory=dict)
    """By queue id: the other dispatchers, which every new record wakes."""

    def remove(self, queue_id: int) -> Dispatcher | None:
        """Forget a queue's dispatcher, and return it."""
        self.scanning_alone.pop(queue_id, None)
        self.leave_key_scan(queue_id)
        return self.dispatchers.pop(queue_id, None)

    def wake(self, queue_id: int) -> None:
        self.dispatchers[queue_id].wake()

    def leave_key_scan(self, queue_id: int) -> None:
        if self.key_scan is not None:
            self.key_scan.remove(queue_id)
            if not self.key_scan.queues:
                self.key_scan = None


class QueuesHandler(Service):
    """The queues that this node serves."""

    def __init__(self, context: BrokerContext, letter_routes: LetterRoutes) -> None:
        self._context = context
        self._router = context.router
        self._catalogue = context.router.catalogue
        self._serving = context.leaders.serving
        self.letter_routes = letter_routes
        self._catch_up = context.cluster.catch_up
        self._clock = context.clock
        self._timers = context.timers
        self._rng = context.rng
        budgets = budgets_of(context.config)
        self.usage = NodeUsage(context.drops, budgets.open_messages_bytes, context.delivered, budgets.kept_jobs_bytes)
        self._lost_at: dict[tuple[int, int], float] = {}  # by queue id and partition
        self.memory = context.relay.memory
        self._cache = RecordCache()
        self._pause_calls = PauseCalls(context, self.find)
        self._led: dict[int, _LedPartition] = {}
        self._watches: defaultdict[int, QueueWatch] = defaultdict(partial(QueueWatch, self._clock, self._timers))
        """By queue id."""
        self._generation = 0
        self._stopping = False
        self._changed: set[int] = set()
        """Led Raft groups whose queues have changed in this event-loop iteration."""
        self._ahead: set[int] = set()
        """Led Raft groups whose state was configured from newer metadata than this node has."""
        self._rejecting: dict[bytes, tuple[tuple[pb.Queue, ...], list[pb.Queue]]] = {}
        """By id of a topic with many queues: all its queues, and those that refuse producers when they are full."""
        context.registry.produce_checks.append(self._refusal)

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """Note created, altered and deleted queues, and topics that may have become compacted or got partitions."""
        if change.topic is not None and change.removed:
            del self.usage.delivered[change.topic.name]
            self._rejecting.pop(change.topic.topic_id, None)
        self._changed.update(self._serving if change.installed else self._ahead)
        if change.topic is not None and not change.removed:
            self._changed.update(partition.group_id for partition in change.topic.partitions)
        for queue in change.queues:
            if queue.queue_id in self._watches and not self._catalogue.has_queue(queue):
                self._watches.pop(queue.queue_id).answer_all()
            if queue.name not in self._catalogue.queues:
                self.usage.outcomes.pop(queue.name, None)
                self._context.supervisor.forget(f"queue {queue.name}")
                self._lost_at = {key: at for key, at in self._lost_at.items() if key[0] != queue.queue_id}
            if (topic := self._catalogue.topic_by_id(queue.topic_id)) is not None:
                self._changed.update(partition.group_id for partition in topic.partitions)
            else:  # it was deleted with its queue
                del self.usage.delivered[queue.topic]
                self._rejecting.pop(queue.topic_id, None)

    @override
    def flush(self) -> None:
        """Follow the changed queues. When the node begins to stop, commit the acks that wait."""
        if self._context.gate.stopping and not self._stopping:
            self._stopping = True  # the other nodes may be gone before a partition has its turn to resign
            for led in self._led.values():
                for dispatcher in list(led.dispatchers.values()):
                    dispatcher.guard(dispatcher.commit_acks)
        if self._generation != self._catalogue.generation:
            self._generation = self._catalogue.generation
            self._changed.update(self._serving)
            for name in self.usage.outcomes.keys() - self._catalogue.queues.keys():
                del self.usage.outcomes[name]
            for queue_id in sorted(self._watches.keys() - {one.queue_id for one in self._catalogue.queues.values()}):
                self._watches.pop(queue_id).answer_all()
        if self._changed:
            changed = sorted(self._changed)
            self._changed = set()
            self.on_progress([self._serving[group_id].replica for group_id in changed if group_id in self._serving])

    def stats(self) -> Iterator[tuple[Replica, pb.QueueStats]]:
        """The counts of each queue on each led partition."""
        for led in self._led.values():
            for dispatcher in list(led.dispatchers.values()):
                if (stats := dispatcher.guard(stats_of, dispatcher)) is None:
                    continue
                partition = led.log.replica.descriptor.partition
                stats.source.partition = partition
                stats.leader_epoch = led.log.term
                stats.dead_letters = dispatcher.queue.policy.dead_letters
                stats.new_dead = dispatcher.mover.count_recent()
                lost_at = self._lost_at.get((dispatcher.queue.queue_id, partition), -inf)
                stats.state_lost = self._clock.now() < lost_at + LOSS_REPORTED_SECONDS
                if "missed" in stats.totals and not self._is_only_compacted(dispatcher.queue):
                    stats.topic = dispatcher.queue.topic
                    stats.group = dispatcher.queue.group
                    stats.has_missed_recently = self._clock.now() < dispatcher.missed_at + RECENT_SECONDS
                yield led.log.replica, stats

    def _is_only_compacted(self, queue: pb.Queue) -> bool:
        """Whether what the queue has missed are replaced values, which is no loss."""
        topic = self._catalogue.topic_by_id(queue.topic_id)
        return topic is not None and topic.configs.get("cleanup.policy") == "compact"

    @override
    def describe(self, status: pb.StatusResponse) -> None:
        """Add the counts, and the findings that follow from them."""
        for replica, stats in self.stats():
            if (declared := self._catalogue.amqp.replicated.get(stats.source.queue)) is not None:
                stats.own_name = amqp_resource(declared.vhost, declared.name)
            status.queues.append(stats)
            status.findings.extend(queue_findings(self._catalogue, replica, stats))

    @override
    def on_leader(self, leader: LeaderTerm) -> None:
        """Start the partition's dispatchers."""
        if self._has_queues(leader.replica):
            self._review_soon(leader.replica.group_id)

    @override
    def before_resigning(self, leader: LeaderTerm) -> None:
        """Tell the next leader exactly what was delivered and acknowledged."""
        if (led := self._led.get(leader.replica.group_id)) is not None:
            for dispatcher in list(led.dispatchers.values()):
                dispatcher.guard(dispatcher.resign)

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """Send the workers to the next leader."""
        self._ahead.discard(leader.replica.group_id)
        if (led := self._led.pop(leader.replica.group_id, None)) is not None:
            led.log.drop_cached()
            for dispatcher in list(led.dispatchers.values()):
                deleted = not self._catalogue.has_queue(dispatcher.queue)
                dispatcher.guard(
                    partial(dispatcher.close, self._ended(dispatcher.queue, leader.replica), deleted=deleted)
                )

    @override
    def on_progress(self, replicas: Iterable[Replica]) -> None:
        """Deliver new records."""
        for replica in replicas:
            if replica.group_id in self._led or (replica.leads and self._has_queues(replica)):
                self._review(replica.group_id, has_loaded=False)

    def _has_queues(self, replica: Replica) -> bool:
        has_state = replica.partition is not None and replica.partition.queues.by_id
        return bool(has_state or self._catalogue.queues_of(replica.descriptor.topic_id))

    def _review(self, group_id: int, *, has_loaded: bool = True) -> None:
        """Wake the dispatchers that may have work. With `has_loaded`, a read from the disk may have finished."""
        if (leader := self._serving.get(group_id)) is None or not leader.active:
            return
        if (led := self._led.get(group_id)) is None or led.log.leader is not leader:
            if led is not None:  # `on_resigned` has failed
                self.on_resigned(led.log.leader)
            queue_log = ReplicaQueueLog(self._context, leader, self._cache, partial(self._review_soon, group_id))
            led = _LedPartition(queue_log)
            self._led[group_id] = led
        if led.catalogue_version != self._catalogue.catalogue_version and not led.configuring:
            self._part(leader).run(self._configure, led)
        if led.key_scan is not None and self._part(leader).run(led.key_scan.run, self._clock.now()):
            self._review_soon(group_id, has_loaded=False)
        for dispatcher in list((led.dispatchers if has_loaded else led.scanning_alone).values()):
            if _only_grows(dispatcher):
                dispatcher.guard(dispatcher.count_arrivals)
            elif not _awaits_match(dispatcher):
                dispatcher.wake()

    def _review_soon(self, group_id: int, *, has_loaded: bool = True) -> None:
        if (leader := self._serving.get(group_id)) is not None:
            review = partial(self._review, group_id, has_loaded=has_loaded)
            self._timers.at(self._clock.now(), review, self._part(leader))

    def _part(self, leader: LeaderTerm) -> Part:
        """The owner of a partition's work that is not for a single queue."""
        return self._context.supervisor.part("the queues", leader.replica, restart=partial(self._reconfigure, leader))

    def _reconfigure(self, leader: LeaderTerm) -> None:
        if (led := self._led.get(leader.replica.group_id)) is not None:
            led.catalogue_version = -1
        self._review_soon(leader.replica.group_id)

    def _start(self, led: _LedPartition, queue: pb.Queue, state: QueueState) -> None:
        """Create a dispatcher. After an exception it is closed, and later replaced as if the leader had changed."""
        queue_id = queue.queue_id
        partition = led.log.replica.descriptor.partition

        def create() -> None:
            topic = self._catalogue.topic_by_id(queue.topic_id)
            matches = self._join_key_scan(led, queue) if can_share_scan(queue) else None
            led.dispatchers[queue_id] = Dispatcher(
                queue,
                self.route_for(queue, partition),
                state,
                led.log,
                self._clock,
                self._timers,
                self._rng,
                self.usage,
                watch=self._watches[queue_id],
                partition=partition,
                partitions=len(topic.partitions) if topic else 1,
                ack_linger_seconds=self._context.config.ack_linger_seconds,
                first_serial=led.granted.get(queue_id, 0) + 1,
                amqp=queue.name in self._catalogue.amqp.replicated,
                matches=matches,
                others=self._pause_calls.partitions_of(queue),
            )
            if matches is None:
                led.scanning_alone[queue_id] = led.dispatchers[queue_id]

        def drop() -> None:
            led.failed.add(queue_id)
            led.log.abandon(queue_id)
            if (dispatcher := led.remove(queue_id)) is not None:
                led.granted[queue_id] = dispatcher.leases.granted
                dispatcher.close(_not_ready(queue.name, FAILED))

        def restart() -> None:
            led.failed.discard(queue_id)
            self._reconfigure(led.log.leader)

        if queue_id not in led.failed:
            self._context.supervisor.part(f"queue {queue.name}", led.log.replica, drop, restart).run(create)

    def _join_key_scan(self, led: _LedPartition, queue: pb.Queue) -> KeyMatches:
        if led.key_scan is None:
            assert led.log.replica.partition is not None
            states = led.log.replica.partition.queues.by_id
            sharing = filter(can_share_scan, self._catalogue.queues_of(queue.topic_id))
            positions = [states[one.queue_id].scanned for one in sharing if one.queue_id in states]
            led.key_scan = KeyScan(led.log, positions, self._clock.now())
        return led.key_scan.add(queue, partial(led.wake, queue.queue_id))

    def has_failed(self, source: pb.QueuePartition) -> bool:
        """Whether the queue's partition is led here, and has failed again after a restart."""
        queue = self._catalogue.queues.get(source.queue)
        if queue is None or isinstance(found := self._router.find(queue.topic_id, "", source.partition), pb.Error):
            return False
        is_down = (led := self._led.get(found.partition.group_id)) is not None and queue.queue_id in led.failed
        return is_down and self._context.supervisor.keeps_failing(f"queue {queue.name}", found.replica)

    def _configure(self, led: _LedPartition) -> None:
        """Make the partition's state, and then the dispatchers, match the catalogue."""
        replica = led.log.replica
        version = self._catalogue.catalogue_version
        assert replica.partition is not None
        states = replica.partition.queues
        partition = replica.descriptor.partition
        wanted = {queue.queue_id: queue for queue in self._catalogue.queues_of(replica.descriptor.topic_id)}
        led.catalogue_version = version
        if (topic := self._catalogue.topic_by_id(replica.descriptor.topic_id)) is not None:
            led.log.compacts = is_compacted(topic.configs) or any(queue.owns_topic for queue in wanted.values())
        for queue_id in sorted(led.dispatchers.keys() - wanted.keys()):
            gone = led.dispatchers[queue_id]
            led.remove(queue_id)
            gone.close(self._ended(gone.queue, replica), deleted=True)
            if gone.queue.name not in self._catalogue.queues:
                self.usage.outcomes.pop(gone.queue.name, None)  # it may have counted since its deletion
        command = internal_pb2.ConfigureQueues(catalogue_version=version, removed=sorted(states.by_id.keys() - wanted))
        for queue_id, queue in wanted.items():
            state = states.by_id.get(queue_id)
            follows = queue.policy.follows_retention
            if state is None or (not follows and state.waits_below(led.log.start)):
                command.following.extend([queue_id] * follows)
                start = queue.start_offsets[partition] if partition < len(queue.start_offsets) else 0
                command.added[queue_id] = min(max(start, led.log.start), led.log.end)
                if state is not None or queue_id in states.missing or (queue.owns_topic and led.log.start):
                    self._lost_at[queue_id, partition] = self._clock.now()
                    log.warning(
                        "queue %s has no state on partition %d: all its records are delivered", queue.name, partition
                    )
            elif state.tags_version > queue.tags_version and version < states.catalogue_version:
                continue  # this node knows only earlier tags, which would skip messages
            elif (dispatcher := led.dispatchers.get(queue_id)) is None:
                self._start(led, queue, state)
            elif dispatcher.queue is not queue:
                if not can_share_scan(queue):  # its tags may have changed
                    dispatcher.backlogs.skip_unmatched()
                    dispatcher.backlogs.matches = None
                    led.leave_key_scan(queue_id)
                    led.scanning_alone[queue_id] = dispatcher
                dispatcher.guard(dispatcher.configure, queue, self.route_for(queue, partition))

        def on_configured() -> None:
            led.configuring = False
            led.catalogue_version = -1
            self._review_soon(replica.group_id)

        self._ahead.discard(replica.group_id)
        if version < states.catalogue_version:
            self._ahead.add(replica.group_id)
        elif command.added or command.removed:
            led.configuring = True
            led.log.propose(internal_pb2.QueueCommand(configure=command), on_configured)
            self._review_soon(replica.group_id)  # so that the broker is pumped again

    def _ended(self, queue: pb.Queue, replica: Replica) -> pb.Error:
        """Retriable even if the queue seems deleted: only a catalogue that has caught up can say so."""
        found = self._router.find(queue.topic_id, "", replica.descriptor.partition)
        if isinstance(found, pb.Error) or replica.leads:
            return _not_ready(queue.name)
        return self._router.not_leader(found, pb.OUTCOME_UNKNOWN)

    def _find_queue(self, name: str, queue_id: int, fail: Callable[[pb.Error], None]) -> pb.Queue | None:
        def look_up() -> pb.Queue | None:
            queue = self._catalogue.queues.get(name)
            return queue if queue is not None and queue_id in (0, queue.queue_id) else None

        def on_caught_up(up_to_date: bool) -> None:
            unknown = up_to_date and look_up() is None
            fail(no_queue(self._catalogue, name, queue_id) if unknown else _not_ready(name))

        if (queue := look_up()) is None:
            self._catch_up(on_caught_up)
        return queue

    def find_watch(self, request: pb.WatchQueueRequest, fail: Callable[[pb.Error], None]) -> QueueWatch | None:
        """The queue's watch. Otherwise `fail` is called, as in `find`."""
        queue = self._find_queue(request.queue, request.queue_id, fail)
        return None if queue is None else self._watches[queue.queue_id]

    def find(self, source: pb.QueuePartition, fail: Callable[[pb.Error], None]) -> Dispatcher | None:
        """The dispatcher, ready for requests. Otherwise `fail` is called, now or once the catalogue has caught up."""
        if (queue := self._find_queue(source.queue, source.queue_id, fail)) is None:
            return None
        if isinstance(found := self._router.find(queue.topic_id, "", source.partition), pb.Error):
            self._router.look_up(
                queue.topic_id,
                "",
                source.partition,
                lambda later: fail(later if isinstance(later, pb.Error) else _not_ready(source.queue)),
            )
        elif found.replica is None or not found.replica.leads:
            fail(self._router.not_leader(found))
        elif (dispatcher := self._dispatcher(found, queue)) is None or dispatcher.tags_version < source.tags_version:
            led = self._led.get(found.partition.group_id)
            problem = "" if led is None else FAILED if queue.queue_id in led.failed else led.log.problem
            fail(_not_ready(queue.name, problem))
        else:
            return dispatcher
        return None

    async def find_jobs(self, request: pb.FindJobsRequest) -> pb.FindJobsResponse:
        """Tell a job's status, cancel it, or wait for jobs. It is safe to repeat. Raises Refused."""

        def find(done: Callable[[Dispatcher | pb.Error], None]) -> None:
            if (dispatcher := self.find(request.source, done)) is not None:
                done(dispatcher)

        if isinstance(dispatcher := await Callback[Dispatcher | pb.Error](find), pb.Error):
            raise Refused(dispatcher)
        check(check_request(dispatcher.queue, request))
        assert isinstance(dispatcher.log, ReplicaQueueLog)
        if dispatcher.closed:
            raise Refused(_not_ready(dispatcher.queue.name))
        call = JobCall(dispatcher, self._timers, request)
        answered = Callback[pb.FindJobsResponse](call.start)
        response = await (uninterrupted(answered) if request.cancel else answered)
        if call.must_confirm:
            await dispatcher.log.leader.confirmed()
        return response

    def _dispatcher(self, found: Found, queue: pb.Queue) -> Dispatcher | None:
        return self.running(found.partition.group_id, queue.queue_id)

    def running(self, group_id: int, queue_id: int) -> Dispatcher | None:
        """A queue's dispatcher on a Raft group, if this node has it ready."""
        led = self._led.get(group_id)
        dispatcher = led.dispatchers.get(queue_id) if led is not None and led.log.leader.active else None
        if dispatcher is None or not dispatcher.ready:
            return None
        dispatcher.backlogs.skip_unmatched()
        return dispatcher

    def _rejecting_queues(self, topic_id: bytes) -> list[pb.Queue]:
        """The topic's queues that refuse producers when they are full. Each batch asks, so it is cached."""
        queues = self._catalogue.queues_of(topic_id)
        if topic_id in self._rejecting and self._rejecting[topic_id][0] is queues:
            return self._rejecting[topic_id][1]
        rejecting = [queue for queue in queues if rejects_when_full(queue.policy)]
        if len(queues) > FEW_QUEUES:
            self._rejecting[topic_id] = queues, rejecting
        return rejecting

    def _refusal(self, found: Found, batch: pb.RecordBatch) -> pb.Error | None:
        """Why a queue of this led partition cannot take the batch."""
        sizes: list[int] = []
        for queue in self._rejecting_queues(found.topic.topic_id):
            if (dispatcher := self._dispatcher(found, queue)) is None or found.replica is None:
                return _not_ready(queue.name)
            if queue.policy.HasField("max_bytes") and not sizes:
                sizes = [len(row.value) for row in batch_to_rows(batch, OPEN_LIMITS)]
            exact = queue.name in self._catalogue.amqp.replicated  # its publishers know nothing of batches
            if error := dispatcher.refusal(found.replica.log_end_offset, batch.count, sizes, exact=exact):
                return error
        return None

    def route_for(self, queue: pb.Queue, partition: int) -> Route | None:
        """Where the queue's dead letters go, if anywhere."""
        finders = (self.letter_routes.named, *self._context.registry.dead_letter_routes, self.letter_routes.implicit)
        return next(filter(None, (find(queue, partition) for find in finders)), None)


def _only_grows(dispatcher: Dispatcher) -> bool:
    """Whether a few records have arrived in a queue that nobody reads, and that has no limit to apply to them."""
    workers = dispatcher.workers
    queue = dispatcher.queue
    if workers.streams or workers.waiting or dispatcher.calls or dispatcher.table.open or dispatcher.mover.last_chance:
        return False
    arrived = dispatcher.log.end - dispatcher.backlogs.scanned
    return dispatcher.ready and 0 < arrived <= SCAN_AT_ONCE and queue.owns_topic and not is_bounded(queue.policy)


def _awaits_match(dispatcher: Dispatcher) -> bool:
    """Whether a queue has nothing to read until the shared scan wakes it."""
    backlogs = dispatcher.backlogs
    if (matches := backlogs.matches) is None or backlogs.count or dispatcher.table.open or dispatcher.calls:
        return False
    return dispatcher.ready and matches.has_none_from(backlogs.scanned)


def _not_ready(name: str, problem: str = "") -> pb.Error:
    message = f"queue {name[:250]!r} is not loaded on this node" + (f": {problem}" if problem else "")
    return make_error(pb.NOT_YET_AVAILABLE, message)
