"""Queues on a log in memory and a manual clock."""

import itertools
import random

from quorumlog.node.clock import ClusterClock, ManualClock
from quorumlog.node.metadata.queues import with_defaults
from quorumlog.node.queues import dispatcher
from quorumlog.node.queues.log import MemoryLog, NotLoaded
from quorumlog.node.queues.replicated import state
from quorumlog.node.queues.requests import calls
from quorumlog.node.queues.watch import QueueWatch
from quorumlog.node.timers import Timers
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2


class Queue:
    """One partition of the queue "q", with these fields in its `QueuePolicy`."""

    def __init__(self, usage=None, **policy):
        self.clock = ManualClock()
        self.timers = Timers()
        self.log = MemoryLog()
        self.dead = []
        """The value and the reason of each dead letter."""
        self.leases = {}
        """By value: the latest lease that `receive` got."""
        queue = pb.Queue(name="q", policy=with_defaults("q", pb.QueuePolicy(**policy)))
        self.dispatcher = dispatcher.Dispatcher(
            queue, self.route, self.log.state, self.log, ClusterClock(self.clock), self.timers, random.Random(1), usage
        )

    def route(self, record, message, progress, done):
        """The dispatcher's route for dead letters, which accepts each at once."""
        self.dead.append((record.value, message.reason))
        done(None)

    def run(self, seconds=0):
        """Advance the clock, and run all timers that are due."""
        self.clock.advance(seconds)
        while self.timers.run(self.clock.now()):
            pass

    def send(self, *values, key=None, **options):
        """Append a record for each value. An option becomes a header: `ttl_ms` is `ql-ttl-ms`."""
        headers = [pb.Header(name="ql-" + name.replace("_", "-"), value=value) for name, value in options.items()]
        for value in values:
            self.log.append(pb.Record(value=value, key=key, headers=headers), self.clock.wall_ms())
        self.dispatcher.wake()
        self.run()

    def call(self, function, *request):
        """Call a function of `calls`, and return its only reply."""
        replies = []
        function(self.dispatcher, *request, replies.append)
        self.run()
        (reply,) = replies
        return reply

    def receive(self, count=10, **more):
        """Lease messages, and return their values."""
        got = self.call(calls.receive, pb.ReceiveRequest(max_messages=count, **more)).deliveries
        for serial, record in enumerate(got.records, got.first_serial):
            self.leases[record.value] = pb.Lease(offset=record.offset, leader_epoch=got.leader_epoch, serial=serial)
        return [record.value for record in got.records]

    def settle(self, value, action, **more):
        return self.call(calls.settle, [pb.Settlement(lease=self.leases[value], action=action, **more)])

    def stream(self, worker_id, credit):
        """Attach a worker. Returns it, and a list that grows by the records that it is sent."""
        got = []
        workers = self.dispatcher.workers
        worker = workers.attach(pb.WorkOpen(worker_id=worker_id), lambda one: got.extend(one.deliveries.records))
        workers.on_request(worker, pb.WorkRequest(credit=credit))
        self.run()
        return worker, got


class Log(MemoryLog):
    """Keeps settled records. Commits and reads can be held up."""

    def __init__(self):
        super().__init__()
        self.reads = 0
        self.reads_max = float("inf")
        """After this many reads, records count as not loaded."""
        self.held = None
        """Set it to a list to hold commits up: it then gets each as (update, done), unapplied."""

    def read(self, offset):
        if self.reads >= self.reads_max:
            raise NotLoaded
        self.reads += 1
        return super().read(offset)

    def skip_gap(self, offset):
        return max(offset, self.start)

    def forget(self, offset):
        pass

    def commit(self, update, done):
        if self.held is None:
            self.state.apply(update)
            done()
        else:
            self.held.append((update, done))

    def commit_held(self):
        """Apply the commits that were held up, and hold no more."""
        held = self.held or []
        self.held = None
        for update, done in held:
            self.commit(update, done)

    def remove(self, offsets):
        """Delete records, whether they are settled or not."""
        for offset in offsets:
            super().forget(offset)


class Attached(Queue):
    """A queue that is attached to a topic, whose log keeps settled records. Its leader and policy can change."""

    def __init__(self, usage=None, **policy):
        super().__init__(usage, **policy)
        self.usage = usage
        self.definition = self.dispatcher.queue
        self.log = Log()
        self.log.state.follows_retention = self.definition.policy.follows_retention
        self.watch = QueueWatch(self.clock, self.timers)
        self.fail_over()  # to a dispatcher on this log

    def fail_over(self):
        """Replace the dispatcher by that of a new leader, which starts from a snapshot. Held commits are lost."""
        self.dispatcher.close(pb.Error(code=pb.NOT_LEADER))
        log = self.log
        clock = ClusterClock(self.clock)
        log.state = state.PartitionQueues(internal_pb2.QueuesSnapshot(queues=[log.state.stored()])).by_id[0]
        log.term += 1
        log.held = None
        self.dispatcher = dispatcher.Dispatcher(
            self.definition,
            self.route,
            log.state,
            log,
            clock,
            self.timers,
            random.Random(1),
            self.usage,
            watch=self.watch,
        )
        self.run()

    def available(self):
        """What a watcher is told about the partition now."""
        replies = []
        self.watch.wait(seconds=0, wanted_tags_ms={}, reply=replies.append)
        self.run()
        return replies[0].available[0]

    def retag(self, tags):
        if not self.definition.tags_version:
            self.definition.first_tags[:] = self.definition.policy.tags
        self.definition.policy.tags[:] = tags
        self.definition.tags_version += 1
        self.dispatcher.configure(self.definition, self.route)

    def alter(self, **fields):
        for name in fields:
            self.definition.policy.ClearField(name)
        self.definition.policy.MergeFrom(pb.QueuePolicy(**fields))
        self.dispatcher.configure(self.definition, self.route)
        self.run()

    def trim(self, offset):
        """Delete the records below the offset, as retention does."""
        self.log.remove(range(self.log.start, offset))
        self.log.start = offset
        self.send()  # nothing, but it wakes the dispatcher


class Stream:
    """A worker that, like the client's, claims its jobs and repeats its unconfirmed settlements after `connect`.

    It calls `on_job(record, redelivered)` for each delivery, once that is in `held`.
    """

    def __init__(self, queue, worker_id, on_job, *, fills=False):
        self.held = {}
        """By offset: the leases of the jobs that it has not settled."""
        self.credit = 0
        """How many more jobs it has asked for."""
        self.acked = set()
        """The offsets whose acks are confirmed."""
        self._queue = queue
        self._worker_id = worker_id
        self._on_job = on_job
        self._fills = fills
        self._unconfirmed = {}
        """By sequence number: the settlements of a request."""
        self._sequences = itertools.count(1)
        self.connect()

    def connect(self):
        """Open a stream to the current leader."""
        request = pb.WorkOpen(worker_id=self._worker_id, held=self.held.values())
        self._worker = self._queue.dispatcher.workers.attach(request, self._on_response)
        for sequence, settlements in list(self._unconfirmed.items()):
            self._send(settlements=settlements, sequence=sequence)
        self._send(credit=self.credit, fills=self._fills)

    def ask(self, credit):
        self.credit += credit
        self._send(credit=credit)

    def settle(self, offsets, action, **more):
        sequence = next(self._sequences)
        settlements = [pb.Settlement(lease=self.held.pop(offset), action=action, **more) for offset in offsets]
        self._unconfirmed[sequence] = settlements
        if action == "ACK":
            self._send(acks=offsets, sequence=sequence)
        else:
            self._send(settlements=settlements, sequence=sequence)

    def _send(self, **request):
        self._queue.dispatcher.workers.on_request(self._worker, pb.WorkRequest(**request))

    def _on_response(self, response):
        assert not response.lost
        confirmed = self._unconfirmed.pop(response.committed, ())
        self.acked.update(one.lease.offset for one in confirmed if one.action == pb.Settlement.ACK)
        got = response.deliveries
        rows = zip(got.records, got.attempts, got.redelivered, strict=True)
        for serial, (record, attempt, redelivered) in enumerate(rows, got.first_serial):
            assert record.offset not in self.held
            lease = pb.Lease(offset=record.offset, leader_epoch=got.leader_epoch, serial=serial, attempt=attempt)
            self.held[record.offset] = lease
            self.credit -= 1
            self._on_job(record, redelivered)
